"""The example's modules import by their own names, as they do when `converge run` starts in their folder."""

import sys
from pathlib import Path

# Last, so that its agents.py does not hide the package `agents` of the OpenAI Agents SDK from other tests.
sys.path.append(str(Path(__file__).parents[3] / "examples" / "audit"))
