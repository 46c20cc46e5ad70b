"""What an adapter needs of converge-llm, beside `Guard` and `InnerCall`. `converge.adapters` has the rest."""

from converge.extensions.llm._adapters.conversation import Conversation, NoReply, PastTurn
from converge.extensions.llm._adapters.kept import KeptFields
from converge.extensions.llm._adapters.local_servers import LocalServers
from converge.extensions.llm._adapters.offered_tools import OfferedTools
from converge.extensions.llm._adapters.replacement import ModelReplacement
from converge.extensions.llm._adapters.shared import SharedState

__all__ = [
    "Conversation",
    "KeptFields",
    "LocalServers",
    "ModelReplacement",
    "NoReply",
    "OfferedTools",
    "PastTurn",
    "SharedState",
]
