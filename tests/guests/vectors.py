"""Makes spec/guest-vectors.json. After a change of the protocol: `python -m tests.guests.vectors`."""

import json
import math
from pathlib import Path

import msgspec
from attrs import evolve
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from jwt.utils import base64url_decode, base64url_encode
from msgspec.structs import replace

from converge.coordination.ballots import Ballot
from converge.core.identity import Identity
from converge.guests._messages import (
    Answer,
    Ask,
    AuctionOutcome,
    BallotOutcome,
    Join,
    Pass,
    Poll,
    Progress,
    Receipt,
    ReceiptFile,
    Rotation,
    Seal,
    TaskOutcome,
)
from converge.guests._terms import ballot_terms, reserve_hash
from converge.guests._tokens import Signer, digest, payload_of

FILE = Path(__file__).parents[2] / "spec" / "guest-vectors.json"
NOW = 1_800_000_000.5
SEEDS = {name: bytes([number]) * 32 for number, name in enumerate(["host", "next host", "guest", "stranger"], 1)}
KEYS = {name: Ed25519PrivateKey.from_private_bytes(seed) for name, seed in SEEDS.items()}
SIGNERS = {name: Signer(Identity(key.public_key().public_bytes_raw(), SEEDS[name])) for name, key in KEYS.items()}
HOST, NEXT_HOST, GUEST, STRANGER = SIGNERS.values()
SENDER, CODE, PROCESS, SALT = (HOST.id, "acme"), "c" * 32, "9" * 32, "5" * 64

PASS = Pass("acme", GUEST.id, ["work", "bid", "vote"], ["ocr"], 4, NOW + 86_400)
ROTATION = Rotation(HOST.id, NEXT_HOST.id, NOW + 60)
ROTATIONS = [(HOST.sign("rotation", ROTATION), NEXT_HOST.sign("rotation", ROTATION))]

WORK = Ask("a" * 32, "work", "acme", GUEST.id, "task-1", {"scan": b"\x00\xff"}, "ocr", "ocr", once="0" * 64)
RESULT = {"text": "Grüße 📚", "score": math.inf, "literal": {"$bytes": "AP8="}}
OF_TASK = TaskOutcome("task-1", "completed", WORK.id)

OWN_SEAT, GUEST_SEAT = "1" * 64, "2" * 64
BALLOT = Ballot(
    id="ballot-1",
    pool_id="fleet",
    question="Deliver on Sundays?",
    options=["yes", "no"],
    electorate=[OWN_SEAT, GUEST_SEAT],
    names={OWN_SEAT: "van", GUEST_SEAT: "acme"},
    governance={"use": "democratic"},
    has_calls=True,
    votes={OWN_SEAT: "yes", GUEST_SEAT: "yes"},
    winner="yes",
    opened_at=NOW,
    deadline=NOW + 30,
    closed_at=NOW + 2,
)
QUESTION = {"question": BALLOT.question, "options": BALLOT.options}
VOTE = Ask("b" * 32, "vote", "acme", GUEST.id, BALLOT.id, QUESTION, deadline=NOW + 29, terms=ballot_terms(BALLOT))
OF_BALLOT = BallotOutcome(BALLOT.id, BALLOT.to_plain())

TERMS = {"pool": "fleet", "reverse": True, "second_price": True, "reserve": reserve_hash(SALT, 10), "uses_trust": False}
BID = Ask("c" * 32, "bid", "acme", GUEST.id, "auction-1", {"item": {"kg": 2}}, deadline=NOW + 29, terms=TERMS)
OF_AUCTION = AuctionOutcome(
    about=BID.about,
    terms=TERMS,
    salt=SALT,
    reserve_price=10,
    bids={"acme": 4.5, "van": 9},
    distrusted=[],
    missing=[],
    winner="acme",
    price=9,
)


def answer_to(ask, **fields):
    return Answer(*SENDER, ask.id, ask.about, digest(payload_of(ask)), **fields)


def seal_of(answer, guest=GUEST):
    return Seal(digest(guest.sign("answer", answer)), NOW + 1)


def receipt(ask, value, guest=GUEST):
    ask = replace(ask, key=guest.id)
    answer = answer_to(ask, value=value)
    guest_pass, seal = HOST.sign("pass", replace(PASS, key=guest.id)), HOST.sign("seal", seal_of(answer, guest))
    return Receipt(guest_pass, HOST.sign("ask", ask), guest.sign("answer", answer), seal)


def file(name, receipt, outcome=None, *, signer=HOST, rotations=(), host=HOST):
    content = ReceiptFile([receipt], [*rotations], outcome and signer.sign("outcome", outcome))
    return {"name": name, "host": host.id, "pins": {"acme": GUEST.id}, "file": json.loads(payload_of(content))}


def tokens():
    answer = answer_to(WORK, value=RESULT)
    for name, kind, key, said in [
        ("join", "join", "guest", Join(*SENDER, NOW, PROCESS, CODE)),
        ("pass", "pass", "host", PASS),
        ("poll", "poll", "guest", Poll(*SENDER, NOW, PROCESS, ["ocr"], [WORK.id])),
        ("goodbye", "poll", "guest", Poll(*SENDER, NOW, PROCESS, [], [], leaving=True)),
        ("ask for work", "ask", "host", WORK),
        ("ask for a vote", "ask", "host", VOTE),
        ("ask for a bid", "ask", "host", BID),
        ("progress", "progress", "guest", Progress(*SENDER, NOW, WORK.id, 0, [{"page": 1}])),
        ("answer with a value", "answer", "guest", answer),
        ("answer with an error", "answer", "guest", answer_to(WORK, error="the scan is blank", final=True)),
        ("seal", "seal", "host", seal_of(answer)),
        ("rotation, by the old key", "rotation", "host", ROTATION),
        ("rotation, by the new key", "rotation", "next host", ROTATION),
        ("outcome of a task", "outcome", "host", OF_TASK),
        ("outcome of a ballot", "outcome", "host", OF_BALLOT),
        ("outcome of an auction", "outcome", "host", OF_AUCTION),
    ]:
        payload = payload_of(said)
        token = SIGNERS[key].sign(kind, said)
        yield {"name": name, "kind": kind, "key": key, "payload": payload, "digest": digest(payload), "token": token}


def encoded(data):
    return base64url_encode(data).decode()


def refused_tokens():
    """Each is offered as an answer. `fault` is the part that is wrong."""
    said = answer_to(WORK, value=1)
    good, payload = GUEST.sign("answer", said), payload_of(said)
    head, body, signature = good.split(".")
    header = json.loads(base64url_decode(head))

    def signed(header=header, payload=payload, key="guest"):
        text = f"{encoded(json.dumps(header, separators=(',', ':')).encode())}.{encoded(payload.encode())}"
        return f"{text}.{encoded(KEYS[key].sign(text.encode()))}"

    def with_fields(**fields):
        return signed(payload=json.dumps(msgspec.to_builtins(said) | fields, separators=(",", ":")))

    assert signed() == good  # so each of the others has one fault
    neutral = b"\x01" + bytes(31)  # the neutral point, under which the signature (neutral, 0) fits any message
    weak_head = signed(header | {"jwk": header["jwk"] | {"x": encoded(neutral)}}).partition(".")[0]
    other_body = encoded(payload_of(replace(said, value=2)).encode())
    for fault, reason, token in [
        ("form", "it has no signature", f"{head}.{body}."),
        ("form", "base64url has no padding", f"{good}=="),
        ("form", "the spare bits of the signature are not 0", good[:-1] + chr(ord(good[-1]) + 1)),
        ("header", "the algorithm is not EdDSA", signed(header | {"alg": "none"})),
        ("header", "it is a token of another kind", signed(header | {"typ": "converge-poll"})),
        ("header", "the header has a fourth field", signed(header | {"kid": "1"})),
        ("header", "the key has a small order", f"{weak_head}.{body}.{encoded(neutral + bytes(32))}"),
        ("signature", "the payload was changed", f"{head}.{other_body}.{signature}"),
        ("signature", "another key than that in the header has signed", signed(key="stranger")),
        ("payload", "a name appears twice", signed(payload=payload[:-1] + ',"value":2}')),
        ("payload", "a number is too large for a float", signed(payload=payload.replace('"value":1', '"value":1e999'))),
        ("payload", "a request has an unknown field", with_fields(at=NOW)),
        ("payload", "an answer has both a value and an error", with_fields(error="no")),
    ]:
        yield {"kind": "answer", "fault": fault, "reason": reason, "token": token}


def refused_files():
    work, vote, bid = receipt(WORK, RESULT), receipt(VOTE, "yes"), receipt(BID, 4.5)

    def of_ballot(**changes):
        return BallotOutcome(BALLOT.id, evolve(BALLOT, **changes).to_plain())

    return [
        file("the host has invented the pinned guest", receipt(WORK, RESULT, STRANGER), OF_TASK),
        file("the seal is that of another answer", replace(work, seal=bid.seal), OF_TASK),
        file("the answer is to another ask", replace(work, ask=bid.ask)),
        file("no rotation leads to the key that has signed the outcome", work, OF_TASK, signer=NEXT_HOST),
        file("one key alone has signed the rotation", work, rotations=[(ROTATIONS[0][1],) * 2]),
        file("the host has counted another vote", receipt(VOTE, "no"), OF_BALLOT),
        file("the host has changed the question", vote, of_ballot(question="Work for nothing?")),
        file("the recount gives another option", vote, of_ballot(winner="no")),
        file("the host has changed the reserve price", bid, replace(OF_AUCTION, reserve_price=20)),
        file("the bids give another winner", bid, replace(OF_AUCTION, winner="van")),
    ]


def vectors():
    work = receipt(WORK, RESULT)
    after_rotation = {"signer": NEXT_HOST, "rotations": ROTATIONS}
    return {
        "keys": {
            name: {"seed": SEEDS[name].hex(), "x": encoded(key.public_key().public_bytes_raw()), "id": SIGNERS[name].id}
            for name, key in KEYS.items()
        },
        "tokens": [*tokens()],
        "reserves": [{"salt": SALT, "price": price, "hash": reserve_hash(SALT, price)} for price in (None, 10, 0.1)],
        "files": [
            file("a guest's own file", work),
            file("a task", work, OF_TASK),
            file("a ballot", receipt(VOTE, "yes"), OF_BALLOT),
            file("an auction", receipt(BID, 4.5), OF_AUCTION),
            file("after a rotation, with the old id", work, OF_TASK, **after_rotation),
            file("after a rotation, with the new id", work, OF_TASK, **after_rotation, host=NEXT_HOST),
        ],
        "refused_tokens": [*refused_tokens()],
        "refused_files": [{"reason": vector.pop("name"), **vector} for vector in refused_files()],
    }


if __name__ == "__main__":
    FILE.write_text(json.dumps(vectors(), indent=1) + "\n")
