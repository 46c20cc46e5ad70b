"""A replay of a journal of 0.7 clears the results of old rounds, as the recorded `cleared_before` says."""

import json

from converge.extensions.llm import ChatMessage
from converge.extensions.llm._agent.long.rounds import CalledFunction
from converge.extensions.llm._agent.long.transcript import Transcript
from converge.extensions.llm._migrations.cleared_rounds import clear_results


def test_only_the_long_results_of_old_rounds_are_cleared_and_they_stay_readable():
    results = ["a" * 1000, "order 7", "c" * 1000]
    transcript = Transcript(ChatMessage("user", "Read."))
    for result in results:
        transcript.add_reply(ChatMessage("assistant", "page()"))
        transcript.add_results({"call": CalledFunction("page", result=result, value=result)})

    for _reply in range(2):
        clear_results(transcript, before=3)
        first_lines = [message.content.splitlines()[0] for message in transcript.messages[2::2]]
        cleared, *kept = [line.removeprefix("page returned ") for line in first_lines]
        assert json.loads(cleared) == {"cleared": True, "result_id": "r1.0", "start": "a" * 60}
        assert kept == results[1:]
    assert transcript.needs_reader
    assert transcript.find("r1.0").text == results[0]
