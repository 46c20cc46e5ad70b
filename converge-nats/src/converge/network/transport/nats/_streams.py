"""The three JetStream streams of a deployment, and what they hold.

| stream | subject                 | message                                                                |
| MAIL   | mail.<mailbox>.<sender> | a frame that waits; the server announces it on bell.<mailbox>.<sender> |
| BOXES  | box.<group>.<mailbox>   | the mailbox is in a group: that of a topic, `ALL` or `REPLACED`        |
| READ   | read.<mailbox>.<digest> | the mailbox's agent has acknowledged that message                      |

A mailbox is a subject and not a consumer: a replicated consumer is a Raft group, which is too much for each agent.
"""

import hashlib
import json
import logging
import re
from base64 import b64decode
from datetime import datetime
from functools import partial
from typing import Any, Final
lazy from collections.abc import AsyncIterator

from attrs import field, frozen

from converge.core.errors import MessageDecodeError
from converge.core.message import Message, new_id
from converge.network.transport.nats._connection import Refused
from converge.network.transport.nats._losses import LossDetector
lazy from converge.network.transport.nats._connection import NatsConnection
lazy from converge.network.transport.nats._options import NatsOptions

ALL: Final = "all"
"""The group of all mailboxes. An entry lists the other groups of its mailbox."""
REPLACED: Final = "replaced"
"""The group of the mailboxes that have a successor. What they drop is not worth a warning."""

_NO_MESSAGE = {10037}
_ALREADY_DELETED = {10043, 10057}
_NO_STREAM = {10059}
_TOO_FEW_SERVERS = {10005, 10023, 10074}
_NOT_STORED = 10077
_SIZE_REQUIRED = 10113
_NO_STORAGE = {10002, 10047}  # in the account; in the account or on the server
_NANOSECONDS = 10**9
_log = logging.getLogger("converge.network.transport.nats")
# For an account that requires sizes: the streams together reserve this, or their share of its storage divided by
# `replicas` if that is less. MAIL gets five eighths, READ two and BOXES one, each within the account's limit for one
# stream.
_MAX_TOTAL_BYTES = 512 * 1024 * 1024
_SHARE_OF_ACCOUNT = 1 / 4  # NATS reserves a stream's size, and other namespaces and programs need room too
_SHARE_OF_TOTAL = {"mail": 5 / 8, "read": 2 / 8, "box": 1 / 8}


@frozen
class Item:
    """A message in a mailbox. `message` is None if `frame` is not one. `epoch` is that in which it was fetched."""

    epoch: int = field(eq=False)
    sequence: int
    mailbox: str
    sender: str
    stored_at: float
    frame: bytes
    message: Message | None = field(eq=False)


def token_of(text: str) -> str:
    """Return a part of a subject for any text. The id of a real agent stays as it is, so that logs can name it."""
    if re.fullmatch("[0-9a-f]{64}", text):
        return text
    return hashlib.blake2b(text.encode(errors="surrogatepass"), digest_size=16).hexdigest()


def digest_of(message: Message) -> str:
    """Return the token that identifies a message, and all its copies."""
    return token_of(f"{message.sender}\0{message.id}")


def _time_of(stored: dict[str, Any]) -> float:
    return datetime.fromisoformat(stored["time"]).timestamp()


class Streams:
    """The operations on the streams. Each raises `ConnectionError` when NATS has failed for too long."""

    def __init__(self, connection: NatsConnection, options: NatsOptions) -> None:
        self._connection = connection
        self._options = options
        self._prefix = f"converge.{options.namespace or '_'}"
        self._mail, self._mailboxes, self._read = (
            name if options.namespace is None else f"{name}_{options.namespace}" for name in ("MAIL", "BOXES", "READ")
        )
        self._created = ""  # when the stream of the mail was made
        self._losses = LossDetector(self._mail, connection.begin_epoch)
        self.retention_sec = options.retention_sec
        """The longest retention that a process has asked for."""

    async def probe(self) -> bool:
        """Return whether the stream of the mail is still the one that `create` has found. Logs a loss of messages."""
        check_last = self._losses.begin_check()
        found = await self._connection.api(f"STREAM.INFO.{self._mail}", {}, absent=_NO_STREAM)
        check_last(0 if found is None else found["state"]["last_seq"])
        return found is not None and found["created"] == self._created

    async def create(self) -> None:
        """Create the streams that are missing, and raise the limits of the others to those of the options."""
        retention = int(self._options.retention_sec * _NANOSECONDS)
        mail = await self._create(
            self._mail,
            "mail",
            max_age=2 * retention,  # processes delete and count what has expired; this is for when none runs
            max_msgs_per_subject=self._options.maxsize,
            discard="new",
            discard_new_per_subject=True,
            republish={"src": f"{self._prefix}.mail.>", "dest": f"{self._prefix}.bell.>", "headers_only": True},
        )
        if self._created not in ("", mail["created"]):
            self._connection.begin_epoch()
        self._created = mail["created"]
        self._losses.note(mail["state"]["last_seq"])
        self.retention_sec = mail["config"]["max_age"] / 2 / _NANOSECONDS
        await self._create(self._mailboxes, "box", max_age=retention * 3 // 2, max_msgs_per_subject=1)
        await self._create(self._read, "read", max_age=retention, max_msgs_per_subject=1)

    async def _create(self, name: str, kind: str, **settings: object) -> dict[str, Any]:
        subjects = [f"{self._prefix}.{kind}.>"]
        replicas = self._options.replicas
        wanted: dict[str, Any] = {"name": name, "subjects": subjects, "num_replicas": replicas, **settings}
        advice = f"replicas = {replicas} needs a cluster of {replicas} running servers; start them, or lower it"
        try:
            found = await self._connection.api(f"STREAM.INFO.{name}", {}, absent=_NO_STREAM)
            found = found or await self._configure("CREATE", kind, wanted)
            assert found is not None  # no error counts as absent
            config = found["config"]
            if config.get("subjects") != subjects:
                raise ConnectionError(f"NATS has a stream {name} that is not Converge's; set the option namespace")
            if replicas > 1 and "name" not in found.get("cluster", ()):  # a single server would accept the update
                raise ConnectionError(f"NATS is a single server; {advice}")
            # Limits only rise: a script with the defaults must not take replicas or messages from a deployment.
            limits = {key: max(config[key], wanted[key]) for key in ("num_replicas", "max_age", "max_msgs_per_subject")}
            if name == self._mail and not self._created and wanted | limits != wanted:
                text = (
                    "the NATS stream %s keeps its higher replicas, maxsize or retention_sec; see docs/reference/nats.md"
                )
                _log.warning(text, name)
            if config | limits != config:
                await self._configure("UPDATE", kind, config | limits, used_bytes=found["state"]["bytes"])
        except Refused as error:
            if error.code not in _TOO_FEW_SERVERS or replicas == 1:
                raise
            raise ConnectionError(f"{error}; {advice}") from None
        return found | {"config": config | limits}

    async def _configure(
        self, verb: str, kind: str, config: dict[str, Any], *, used_bytes: int = 0
    ) -> dict[str, Any] | None:
        """Create or update a stream. It gets a size only if the account demands one."""
        name = config["name"]
        call = partial(self._connection.api, f"STREAM.{verb}.{name}")
        try:
            return await call(config)
        except Refused as error:
            if error.code != _SIZE_REQUIRED:
                raise
        account = await self._connection.api("INFO", {}) or {}
        size = max(size_of(kind, account, config["num_replicas"]), used_bytes)  # less would drop messages
        try:
            return await call(config | {"max_bytes": size})
        except Refused as error:
            if error.code not in _NO_STORAGE:
                raise
            advice = "raise the storage limit of the account or the server, or shrink other streams"
            raise ConnectionError(f"{error}; the stream {name} has to reserve {size} bytes, so {advice}") from None

    # Mail

    def announcements_of(self, mailbox: str) -> str:
        """Return the subjects on which new mail for `mailbox` is announced."""
        return f"{self._prefix}.bell.{mailbox}.*"

    async def post(self, mailbox: str, sender: str, frame: bytes) -> bool:
        """Store a frame in a mailbox. Return False if that holds `maxsize` messages of this sender."""
        once = {"Nats-Msg-Id": new_id()}  # a retry stores no second copy
        # The sequence number in the answer shows whether the server has lost messages that it had stored before.
        check_last = self._losses.begin_check()
        try:
            answer = await self._connection.request(f"{self._prefix}.mail.{mailbox}.{sender}", frame, once)
        except Refused as error:
            if error.code == _NOT_STORED and "per subject" in str(error):  # a full disk has the same code
                return False
            raise
        if answer and answer.get("duplicate"):  # the server that stored it may have failed before it announced it
            await self._connection.notify(f"{self._prefix}.bell.{mailbox}.{sender}")
        elif answer:
            check_last(answer["seq"] - 1)
            self._losses.note(answer["seq"])
        return True

    async def items(self, mailbox: str, after: Item | None = None) -> AsyncIterator[Item]:
        """Yield the items of a mailbox, oldest first; for the mailbox `*`, those of all. A new epoch starts over."""
        while True:
            epoch = self._connection.epoch
            first = after.sequence + 1 if after is not None and after.epoch == epoch else 1
            found = await self._get(self._mail, seq=first, next_by_subj=f"{self._prefix}.mail.{mailbox}.*")
            if epoch != self._connection.epoch:
                continue
            if found is None:
                return
            self._losses.note(found["seq"])
            frame = b64decode(found.get("data", ""))
            try:
                message = Message.from_bytes(frame)
            except MessageDecodeError:
                message = None
            owner, sender = found["subject"].split(".")[-2:]
            after = Item(epoch, found["seq"], owner, sender, _time_of(found), frame, message)
            yield after

    async def delete(self, item: Item) -> bool:
        """Delete an item. Return False if it was gone."""
        is_stored = partial(self._is_stored, item)  # after an outage, its number may belong to another message
        if item.epoch != self._connection.epoch and not await is_stored():
            return False
        subject = f"$JS.API.STREAM.MSG.DELETE.{self._mail}"
        body = json.dumps({"seq": item.sequence, "no_erase": True}).encode()
        return await self._connection.request(subject, body, absent=_ALREADY_DELETED, may_retry=is_stored) is not None

    async def _is_stored(self, item: Item) -> bool:
        found = await self._get(self._mail, seq=item.sequence)
        return found is not None and _time_of(found) == item.stored_at

    async def mark_read(self, mailbox: str, message: Message) -> None:
        """Remember for `retention_sec` that the agent of `mailbox` has acknowledged a message."""
        await self._connection.request(f"{self._prefix}.read.{mailbox}.{digest_of(message)}", b"")

    async def has_read(self, mailbox: str, message: Message) -> bool:
        """Return whether `mark_read` was called for this message."""
        subject = f"{self._prefix}.read.{mailbox}.{digest_of(message)}"
        return await self._get(self._read, last_by_subj=subject) is not None

    # Groups of mailboxes

    async def join(self, group: str, mailbox: str, note: str = "") -> None:
        """Put a mailbox into a group, for one and a half times `retention_sec`."""
        await self._connection.request(f"{self._prefix}.box.{group}.{mailbox}", note.encode())

    async def entry(self, group: str, mailbox: str) -> str | None:
        """Return the note with which a mailbox has joined a group, or None if it is not in it."""
        found = await self._get(self._mailboxes, last_by_subj=f"{self._prefix}.box.{group}.{mailbox}")
        return None if found is None else b64decode(found.get("data", "")).decode()

    async def set_topics(self, mailbox: str, topics: set[str]) -> None:
        """Create or renew a mailbox, in the groups of these topics and no others."""
        for topic in {*(await self.entry(ALL, mailbox) or "").split()} - topics:
            subject = f"{self._prefix}.box.{topic}.{mailbox}"
            await self._connection.api(f"STREAM.PURGE.{self._mailboxes}", {"filter": subject})
        await self.join(ALL, mailbox, " ".join(topics))
        for topic in topics:
            await self.join(topic, mailbox)

    async def members(self, group: str) -> list[str]:
        """Return the mailboxes in a group."""
        mailboxes: list[str] = []
        while True:
            body = {"subjects_filter": f"{self._prefix}.box.{group}.*", "offset": len(mailboxes)}
            page = await self._connection.api(f"STREAM.INFO.{self._mailboxes}", body) or {}
            subjects = page["state"].get("subjects", ())
            mailboxes += [subject.rpartition(".")[2] for subject in subjects]
            if not subjects or len(mailboxes) >= page.get("total", 0):
                return mailboxes

    async def _get(self, stream: str, **query: object) -> dict[str, Any] | None:
        answer = await self._connection.api(f"STREAM.MSG.GET.{stream}", query, absent=_NO_MESSAGE)
        return None if answer is None else answer["message"]


def size_of(kind: str, account: dict[str, Any], replicas: int) -> int:
    """Return `max_bytes` for the stream of the subjects `kind`. `account` is the answer to `$JS.API.INFO`.

    This is for an account that demands a size for each stream (`max_bytes_required`).
    """
    tier = account.get("tiers", {}).get(f"R{replicas}", account)
    limits = tier.get("limits", {})  # one that is not above 0 is no limit
    total = _MAX_TOTAL_BYTES
    if (storage := limits.get("max_storage", 0)) > 0:
        total = min(total, storage * _SHARE_OF_ACCOUNT / replicas)
    size = int(total * _SHARE_OF_TOTAL[kind])
    if (per_stream := limits.get("storage_max_stream_bytes", 0)) > 0:
        size = min(size, per_stream)
    return size
