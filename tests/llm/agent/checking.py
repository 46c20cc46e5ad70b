"""A subclass of `LLMAgent` with its own `decide`, and the warnings that a test has caused."""

import logging

from converge.extensions.llm import LLMAgent


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]


class Checking(LLMAgent):
    async def decide(self, messages, tasks):
        return await super().decide(messages, tasks)
