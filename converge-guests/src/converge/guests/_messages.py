"""What is signed. Each class is the payload of one type of token; spec/guest-protocol.md explains them."""

from typing import Annotated, Any, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, field

MAX_OFFERS = 200
MAX_ERROR = 2_000
MAX_LARGE_VALUES = 250

# `\Z`, because `$` would allow a line break at the end.
Name = Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9_-]{0,39}\Z")]
Digest = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]  # SHA-256; also the id of a key
Id = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]
Text = Annotated[str, Meta(min_length=1, max_length=200)]
Kind = Literal["work", "bid", "vote"]
Form = Literal["bytes", "text", "json"]
Count = Annotated[int, Meta(ge=0, le=2**31)]
Size = Annotated[int, Meta(ge=1)]


class Large(Struct, forbid_unknown_fields=True):
    """A value that goes beside its token. `path` leads to its place: a field of the message, then keys and indexes."""

    path: Annotated[list[str | int], Meta(min_length=1)]
    form: Form
    sha256: Digest
    size: Size

    @property
    def place(self) -> str:
        """The path for people, such as `value['pages'][2]`."""
        steps = "".join(f"[{step!r}]" for step in self.path[1:])
        return f"{self.path[0]}{steps}"[:100]


LargeValues = Annotated[list[Large], Meta(min_length=1, max_length=MAX_LARGE_VALUES)]


# -- from the guest


class GuestRequest(Struct, forbid_unknown_fields=True, omit_defaults=True):
    """`host` is the id in the invitation, so that no other host can use the request."""

    host: Digest
    name: Name


class Join(GuestRequest):
    """Each start of a guest joins, with a new random `process`. It replaces the process before it."""

    at: float
    process: Id
    code: Text


class Poll(GuestRequest):
    """`offers` are the guest's functions and agents, and `holding` the asks that it works on."""

    at: float
    process: Id
    offers: Annotated[list[Text], Meta(max_length=MAX_OFFERS)]
    holding: Annotated[list[Id], Meta(max_length=1_000)]
    leaving: bool = False
    free: Annotated[dict[Text, Count], Meta(max_length=MAX_OFFERS)] | None = None  # room for more asks, by offer
    pieces: bool = False  # it can get large values in pieces


class Progress(GuestRequest):
    """`items` follow the first `after` items of the ask `id`."""

    at: float
    id: Id
    after: Annotated[int, Meta(ge=0, le=2**31)]
    items: list[Any]


class Answer(GuestRequest):
    """Either a `value` or an `error`. It has no time, so the same answer is the same token, also after a restart."""

    id: Id
    about: Annotated[str, Meta(min_length=1, max_length=1_000)]
    ask: Digest  # of the ask's payload
    value: Any = UNSET
    error: Annotated[str, Meta(max_length=MAX_ERROR)] | UnsetType = UNSET
    final: bool = False  # no retry can help
    large: LargeValues | UnsetType = UNSET

    def __post_init__(self) -> None:
        if (self.value is UNSET) == (self.error is UNSET):
            raise ValueError("an answer has either a value or an error")
        if self.large is not UNSET and self.value is UNSET:
            raise ValueError("an error has no large values")
        for number, large in enumerate(self.large or ()):
            # With one JSON text, the limit on its values is one on the whole answer.
            if large.form == "json" and (number, large.path) != (0, ["value"]):
                raise ValueError('only the first large value can be JSON, and its path is ["value"]')


class Get(GuestRequest):
    """Asks for a piece of the large values of the ask `id`."""

    at: float
    id: Id
    index: Count


class Put(GuestRequest):
    """Comes with a piece of the `size` bytes beside an answer. Without a piece, it asks which one is needed next.

    It has no time, since a piece may be on its way for minutes.
    """

    process: Id
    id: Id
    answer: Digest  # of the answer's payload
    size: Size
    index: Count | None = None
    sha256: Digest | None = None  # of the piece

    def __post_init__(self) -> None:
        if [self.index, self.sha256].count(None) == 1:
            raise ValueError("a piece has both an index and a sha256")


# -- from the host


class Pass(Struct):
    """The host's word that `key` is the guest `name`, and what that guest may do."""

    name: Name
    key: Digest
    may: list[Kind]
    does: list[str]
    slots: int
    until: float


class Ask(Struct):
    """All that a guest learns of a task, a ballot or an auction, whose id is `about`."""

    id: Id
    kind: Kind
    name: Name
    key: Digest
    about: str
    inputs: dict[str, Any]
    function: str | None = None  # None for a task that is addressed to the guest
    objective: Any = None
    outputs: dict[str, Any] | None = None
    once: str | None = None  # the same for all attempts at a task
    session: str | None = None
    deadline: float | None = None
    terms: dict[str, Any] = field(default_factory=dict)
    large: LargeValues | UnsetType = UNSET


class Seal(Struct):
    """The host has accepted the answer whose token has this digest."""

    answer: Digest
    at: float


class Rotation(Struct):
    """Both keys sign it, so that either one leads to the other."""

    old: Digest
    new: Digest
    at: float


class TaskOutcome(Struct, tag="task", tag_field="kind"):
    """`answer` is the id of the ask whose answer is the task's result."""

    about: str
    state: str
    answer: Id | None


class BallotOutcome(Struct, tag="ballot", tag_field="kind"):
    """`ballot` is the stored record."""

    about: str
    ballot: dict[str, Any]


class AuctionOutcome(Struct, tag="auction", tag_field="kind"):
    """Members are given by name. A bid of None is a pass. `salt` and `reserve_price` open the hash in the terms."""

    about: str
    terms: dict[str, Any]
    salt: str
    reserve_price: int | float | None
    bids: dict[str, int | float | None]
    distrusted: list[str]
    missing: list[str]
    winner: str | None
    price: int | float | None
    withdrawn: bool = False


Outcome = TaskOutcome | BallotOutcome | AuctionOutcome


# -- files


class Receipt(Struct, forbid_unknown_fields=True):
    """Four tokens. The guest has signed the answer, and the host the others."""

    guest_pass: str = field(name="pass")
    ask: str
    answer: str
    seal: str


class ReceiptFile(Struct, forbid_unknown_fields=True):
    """Only the host's file has an `outcome`."""

    receipts: list[Receipt]
    rotations: list[tuple[str, str]]
    outcome: str | None
