"""Runs in the environment of a release, for scripts/add_release.py.

python -m tests.releases.record store TABLE             fills the store that TABLE configures, in JSON
python -m tests.releases.record stopped|killed TABLE    leaves durable work half done in that store
python -m tests.releases.record rules TABLE             leaves the work of old_rules.py there
python -m tests.releases.record converge TIME ARG ...   runs a command, with the clock set to that Unix time
"""

import json
import sys

from tests.releases.samples import WRITTEN_AT, clock_set_to

if __name__ == "__main__":
    match sys.argv[1:]:
        case ["store", table]:
            with clock_set_to(WRITTEN_AT):  # first, because a module may bind `time.time` when it is imported
                from tests.releases.write_store import write_everything

                write_everything(json.loads(table))
        case ["stopped" | "killed" as ending, table]:
            with clock_set_to(WRITTEN_AT):
                from tests.releases.write_durable import write_durable

                write_durable(json.loads(table), ending)
        case ["rules", table]:
            with clock_set_to(WRITTEN_AT):
                from tests.releases.write_durable import write_rules

                write_rules(json.loads(table))
        case ["converge", moment, *arguments]:
            with clock_set_to(float(moment)):
                from converge.cli.main import cli
                from converge.core.clock import SystemClock

                SystemClock.origin = "elsewhere"  # see write_everything
                cli(arguments)
        case _:
            sys.exit(__doc__)
