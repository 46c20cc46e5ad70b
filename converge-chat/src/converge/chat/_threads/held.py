"""A thread as code holds it. This checks the arguments; `held_requests` reads and writes the store."""

import re
from typing import Any, Final, Self
from uuid import uuid4

import msgspec

from converge.adapters import as_step_if_in_workflow, is_in_workflow, with_tasks
from converge.app import current_call
from converge.chat._question import MAX_FILE_BYTES, MAX_NAME_CHARS, digest
from converge.chat._refusal import size_text
from converge.chat._threads.held_requests import ThreadAddress, carry_out
from converge.chat._threads.posts import as_title
from converge.core.plain import check_text
from converge.core.tools import as_plain
lazy from converge.chat._settings import ChatAgent
lazy from converge.chat._team import Workflow
lazy from converge.core.plain import Plain
lazy from converge.core.tools import ToolCall

_MAX_POST_BYTES: Final = 64 * 2**10
_KIND: Final = re.compile(r"[A-Za-z0-9_-]{1,64}")
_OWN_KINDS: Final = ("file", "waiting")  # AG-UI's activity for a file, and the AI SDK's part for a wait


class ChatThread:
    """The thread `id` that `user` has with `agent`, for code that reads its files and writes into it.

    `agent` is the agent or the workflow that `chat_api` has got. In a tool, a step or a job, use `current` instead.
    Raises `ValueError` in a task that works for another user.

    What code writes is a *post*: a text, a file or a card. A post stops no answer, and costs nothing. A method that
    writes returns False if the thread is gone. In a task, it posts once however often the task is tried. Elsewhere,
    give it a `key`. A key has one text, one file of each name and one card of each kind: an equal post changes nothing,
    and another replaces the earlier one, and is unread again.

    In a workflow, each call is a step. A plain function calls the methods with `asyncio.run`. A backtest has no
    threads, so it skips a task in which code that really runs uses one.
    """

    def __init__(self, agent: ChatAgent | Workflow, user: str, id: str) -> None:  # noqa: A002  # as the routes name it
        if not hasattr(agent, "_client"):
            raise TypeError(f"ChatThread: the agent must be a workflow, or what app.add returns, not {agent!r:.80}")
        check_text(user, "ChatThread: the user")
        check_text(id, "ChatThread: the id")
        call = _running_call()
        if call is not None and call.user not in (None, user):
            raise ValueError(f"this task works for {call.user!r}, so it cannot hold a thread of {user!r}")
        self._thread_address = ThreadAddress(agent.name, user, id, turn=None)
        self._chat_agent: ChatAgent | Workflow | None = agent

    @property
    def user(self) -> str:
        """The id of the user whose thread this is."""
        return self._thread_address.user

    @property
    def id(self) -> str:
        """The id of the thread, as its client has chosen it."""
        return self._thread_address.id

    def __repr__(self) -> str:
        return f"<ChatThread {self.id!r} of {self.user!r} with {self._thread_address.agent}>"

    @classmethod
    def current(cls) -> Self:
        """Return the thread whose message has led to the calling code, through any subtasks, jobs and schedules.

        Raises `LookupError` if no message has.
        """
        call = _running_call()
        origin = None if call is None else call._thread
        if call is None or call.user is None or origin is None:
            raise LookupError("no message in a thread has led to this code; write ChatThread(agent, user, id)")
        agent, thread_id, turn = origin
        thread = cls.__new__(cls)
        thread._thread_address = ThreadAddress(agent, call.user, thread_id, turn)
        thread._chat_agent = None
        return thread

    @classmethod
    async def create(cls, agent: ChatAgent | Workflow, user: str, *, title: str) -> Self:
        """Begin a thread for `user`, and return it. No other method does, so no job brings a deleted thread back."""
        thread_id = await cls(agent, user, "new")._use_thread("create", _checked_title(title))
        return cls(agent, user, thread_id)

    @classmethod
    async def all(cls, agent: ChatAgent | Workflow, user: str) -> list[Self]:
        """Return the threads in the list of `user`, the latest first."""
        thread_ids = await cls(agent, user, "all")._use_thread("all")
        return [cls(agent, user, thread_id) for thread_id in thread_ids]

    async def say(self, text: str, *, key: str | None = None) -> bool:
        """Add a message of the assistant, of up to 64 KiB. The model learns of it with the user's next message."""
        if not isinstance(text, str):
            raise TypeError(f"say takes a text, not {text!r:.80}; show data with card")
        if not text.strip():
            raise ValueError("say has got an empty text; give it the words for the user")
        _check_size(len(text.encode()), _MAX_POST_BYTES, "the text", "attach it as a file")
        return bool(await self._use_thread("say", text, key=key))

    async def attach(self, name: str, data: bytes | str, *, key: str | None = None) -> bool:
        """Give the user a file of up to 30 MiB. A text is stored in UTF-8.

        While the answer is open whose tool calls this, the file is a part of that answer. Raises `ValueError` if the
        thread would have over 128 MiB of files.
        """
        check_text(name, "attach: the name")
        if len(name) > MAX_NAME_CHARS:
            raise ValueError(f"attach: the name has over {MAX_NAME_CHARS} characters; shorten it")
        if not isinstance(data, bytes | bytearray | memoryview | str):
            raise TypeError(f"attach takes bytes, not {data!r:.80}; write path.read_bytes() or buffer.getvalue()")
        content = data.encode() if isinstance(data, str) else bytes(data)
        _check_size(len(content), MAX_FILE_BYTES, f"the file {name}", "store it elsewhere, and say its link")
        return bool(await self._use_thread("attach", name, key=key, content=content))

    async def card(self, kind: str, data: object, *, key: str | None = None) -> bool:
        """Give the user's page up to 64 KiB of `data` to draw, as JSON. It belongs to an answer as a file does."""
        check_text(kind, "card: the kind")
        if not _KIND.fullmatch(kind) or kind in _OWN_KINDS:
            advice = 'write up to 64 letters, digits, - and _, other than "file" and "waiting"'
            raise ValueError(f"card: the kind {kind!r:.80} is not valid; {advice}")
        encoded = msgspec.json.encode(as_plain(data, "the data of the card"))  # with null for NaN
        _check_size(len(encoded), _MAX_POST_BYTES, f"the card {kind}", "attach its data as a file")
        return bool(await self._use_thread("card", kind, encoded.decode(), key=key))

    async def rename(self, title: str) -> bool:
        """Set the title in the user's list, which shows its first 80 characters."""
        return bool(await self._use_thread("rename", _checked_title(title)))

    async def files(self) -> dict[str, int]:
        """Return the size in bytes of each uploaded or attached file, by its name."""
        return dict(await self._use_thread("files"))

    async def uploads(self) -> list[str]:
        """Return the names of those `files` that the user has uploaded."""
        return list(await self._use_thread("uploads"))

    async def read(self, name: str) -> bytes:
        """Return the latest file that has this name. Raises `FileNotFoundError`.

        A workflow calls it inside a step, since its journal would otherwise keep the whole file.
        """
        check_text(name, "read: the name")
        _refuse_in_workflow("read")
        found = await self._use_thread("read", name)
        if found is None:
            raise FileNotFoundError(f"the file {name!r} is gone, as its chat was deleted or has expired")
        if not isinstance(found, bytes):
            raise FileNotFoundError(f"this chat has no file {name!r}; it has {', '.join(found) or 'none'}")
        return found

    async def read_all(self) -> dict[str, bytes]:
        """Return what `read` does for each of the `files`, but much faster. A workflow calls it inside a step."""
        _refuse_in_workflow("read_all")
        return dict(await self._use_thread("read_all"))

    async def history(self) -> list[dict[str, str]]:
        """Return the latest messages and posts as the user has seen them, in the form of `options(history=…)`."""
        return list(await self._use_thread("history"))

    async def _use_thread(
        self, verb: str, *arguments: str, key: str | None = None, content: bytes | None = None
    ) -> Any:  # noqa: ANN401  # plain data, whose form depends on the verb
        """Return what the method `verb` of `HeldThread` does."""
        if key is not None:
            check_text(key, f"{verb}: the key")
        # A repeat of a file may have other bytes, such as a time. So only its name tells it from another file.
        identity: Plain = [*self._thread_address[:3], *arguments, key]

        async def send() -> Plain:
            call = _running_call()
            post_id = uuid4().hex if call is None else call._next_key(f"thread.{verb}", identity)
            if key is not None:  # one reply of the staff may have a text and several files
                post_id = digest(verb, key, None if verb == "say" else arguments[0])
            request: Plain = [[*self._thread_address], post_id, key is not None, verb, [*arguments], content]
            return await with_tasks(carry_out, request, app_of=self._chat_agent)

        return await as_step_if_in_workflow(f"thread.{verb}", identity, send)


def _refuse_in_workflow(method: str) -> None:
    if is_in_workflow():
        raise RuntimeError(f"a workflow's journal would keep the whole file; call {method} inside an @app.step")


def _running_call() -> ToolCall | None:
    try:
        return current_call()
    except RuntimeError:
        return None


def _checked_title(title: str) -> str:
    if not isinstance(title, str):
        raise TypeError(f"the title must be a text, not {title!r:.80}")
    if not title.strip():
        raise ValueError("the title is empty; give the thread a name")
    return as_title(title)


def _check_size(size: int, limit: int, what: str, advice: str) -> None:
    if size > limit:
        raise ValueError(f"{what} has {size_text(size, round_up=True)}, and the limit is {size_text(limit)}; {advice}")
