"""What is wrong with a provider is found by the contract."""

import time
from typing import Any
lazy from collections.abc import AsyncGenerator, Sequence

import pytest
from attrs import evolve

from converge.extensions.llm import BadReply, BlockingChat, ChatMessage, Overloaded, Reply, ScriptedProvider, Usage
from converge.testing.llm import LLMProviderContract
from tests.llm.providers.test_contract_of_others import ScriptedVendor

KEY = "sk-0123456"


class Contract(LLMProviderContract):
    key = KEY
    patience = 1.0


class ChangesMessages:
    def chat(self, messages: list[dict[str, Any]], **kwargs: Any) -> str:
        messages.append({"role": "assistant", "content": "x"})
        return "x"


class GivesNothing:
    def chat(self, messages: list[dict[str, Any]], **kwargs: Any) -> None:
        return None


class ShowsItsKey(ScriptedProvider):
    def __repr__(self) -> str:
        return f"ShowsItsKey({KEY})"

    async def complete(self, messages: Sequence[ChatMessage], **options: Any) -> Reply:
        raise Overloaded(f"the key {KEY} is overloaded")


class WithoutReply(ScriptedProvider):
    async def stream(self, messages: Sequence[ChatMessage], **options: Any) -> AsyncGenerator[str | Reply]:
        async for piece in super().stream(messages, **options):
            if isinstance(piece, str):
                yield piece


class BlocksTheLoop(ScriptedProvider):
    async def complete(self, messages: Sequence[ChatMessage], **options: Any) -> Reply:
        reply = await super().complete(messages, **options)
        time.sleep(1.2 * Contract.patience)  # noqa: ASYNC251  # the fault
        return reply


class OneKindOfError(ScriptedProvider):
    async def complete(self, messages: Sequence[ChatMessage], **options: Any) -> Reply:
        raise BadReply("something")


@pytest.mark.parametrize("provider", [ChangesMessages(), GivesNothing()])
def test_a_chat_that_is_none(provider: Any) -> None:
    contract = Contract()
    with pytest.raises(AssertionError):  # noqa: PT012  # one of the two finds it
        contract.test_chat_gives_the_text(provider, None)
        contract.test_chat_leaves_the_messages_as_they_were(provider, None)


def test_a_key_that_is_shown() -> None:
    provider, vendor = ShowsItsKey(["x"]), ScriptedVendor()
    with pytest.raises(AssertionError):
        Contract().test_the_key_is_not_shown(provider)
    with pytest.raises(AssertionError):
        Contract().test_a_failure_is_the_error_that_says_what_to_do(provider, vendor, "overloaded", streamed=False)


def test_a_stream_without_its_reply() -> None:
    with pytest.raises((AssertionError, AttributeError)):
        Contract().test_a_reply_has_text_usage_model_and_finish(
            WithoutReply(["one two"]), ScriptedVendor(), streamed=True
        )


def test_a_call_that_blocks_the_loop() -> None:
    vendor = ScriptedVendor()
    vendor.provider = BlocksTheLoop(["a", "b"])
    with pytest.raises((AssertionError, TimeoutError)):
        Contract().test_a_call_does_not_block_the_event_loop(vendor.provider, vendor)


def test_an_error_of_another_kind() -> None:
    for kind in ("rate_limited", "overloaded", "rejected"):
        with pytest.raises(AssertionError):
            Contract().test_a_failure_is_the_error_that_says_what_to_do(
                OneKindOfError(["x"]), ScriptedVendor(), kind, streamed=False
            )


def test_what_is_as_it_should_be_is_not_found_fault_with() -> None:
    vendor = ScriptedVendor()
    contract = LLMProviderContract()  # with all the patience of its own
    contract.test_a_failure_is_the_error_that_says_what_to_do(vendor.provider, vendor, "overloaded", streamed=True)
    vendor = ScriptedVendor()
    contract.test_a_call_does_not_block_the_event_loop(vendor.provider, vendor)


class WantsAList(BlockingChat):
    model = "m"

    async def complete(self, messages: Any, **options: Any) -> Reply:
        return Reply((messages + [ChatMessage("user", "Be brief.")])[-1].content)  # noqa: RUF005  # the fault


class TakesOneQuestion:
    def chat(self, messages: list[dict[str, Any]], **kwargs: Any) -> str:
        _system, question = messages
        return str(question["content"])


class IgnoresItsSchema(BlockingChat):
    model = "m"
    takes_schema = True

    async def complete(self, messages: Any, *, tools: Any = (), max_output_tokens: Any, temperature: Any) -> Reply:
        return Reply("x")


@pytest.mark.parametrize("provider", [WantsAList(), TakesOneQuestion(), IgnoresItsSchema()])
def test_what_fails_only_at_the_requests_of_an_agent(provider: Any) -> None:
    with pytest.raises((TypeError, ValueError), match="failed at the request of an LLMAgent"):
        LLMProviderContract().test_an_agent_works_with_it(provider, None)


@pytest.mark.parametrize(
    ("changes", "text"),
    [({"usage": Usage(31.0, 9.0)}, "must be an int"), ({"extra": {"signature": object()}}, "plain data")],
)
def test_a_reply_of_which_an_agent_drops_a_part(changes: dict[str, Any], text: str) -> None:
    vendor = ScriptedVendor()

    class Changes:
        async def complete(self, messages: Any, **options: Any) -> Reply:
            return evolve(await vendor.provider.complete(messages, **options), **changes)

    with pytest.raises(AssertionError, match=text):
        Contract().test_a_reply_has_text_usage_model_and_finish(Changes(), vendor, streamed=False)
