"""When old rounds are summarized, and which.

A vendor's cache serves a prompt only as far as it begins like an earlier one. So nothing is changed until the room is
nearly full, and then most of it is freed at once.
"""

from typing import Final
lazy from collections.abc import Sequence

lazy from converge.extensions.llm._agent.long.rounds import CalledFunction, Round

_FULL_SHARE: Final = 0.8  # of the room
_KEPT_SHARE: Final = 0.2  # of what the note leaves, or long skills would make each round need a summary
_FRAME_BYTES: Final = 50  # what a vendor adds to each message and each call
_FILE_BYTES: Final = 4_500  # an image takes about 1,500 tokens
_FILE_DATA_PER_BYTE: Final = 32  # a large file counts more, or the requests would grow to many megabytes


def is_nearly_full(rounds: Sequence[Round], note_size: int, room: int) -> bool:
    """Return whether a summary is due. `note_size` is that of all that stands for the rounds which are gone."""
    size = note_size + sum(map(_weight, rounds))
    return len(rounds) > 1 and size > room * _FULL_SHARE


def first_to_keep(rounds: Sequence[Round], note_size: int, room: int) -> int:
    """Return the number of the first round that stays after a summary. That is never the first of several `rounds`."""
    first_kept = len(rounds) - 1  # the model has not seen the latest results yet
    kept_weight = _weight(rounds[-1])
    while first_kept > 1:
        kept_weight += _weight(rounds[first_kept - 1])
        if kept_weight > (room - note_size) * _KEPT_SHARE:
            break
        first_kept -= 1
    return rounds[first_kept].number


def _weight(one_round: Round) -> int:
    """Return about how many bytes of the room a round takes, with what is no text: frames, files and reasoning."""
    frames = 2 + 2 * len(one_round.calls)
    files = sum(map(_weight_of_files, one_round.calls.values()))
    reasoning = 0 if one_round.reply.extra is None else len(str(one_round.reply.extra))
    return one_round.size + frames * _FRAME_BYTES + files + reasoning


def _weight_of_files(call: CalledFunction) -> int:
    return sum(max(_FILE_BYTES, len(file.data) // _FILE_DATA_PER_BYTE) for file in call.files)
