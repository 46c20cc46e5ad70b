"""Honest outcomes verify, and those that the host has changed do not, although it signs them with its real key."""

import asyncio
import json
import sys
import time
from pathlib import Path
from types import SimpleNamespace

from click.testing import CliRunner
from msgspec.structs import replace

from converge.app import App, Member
from converge.cli.main import cli
from converge.coordination.ballots import PoolBallots
from converge.coordination.pool_manager import PoolManager
from converge.coordination.retention import Sweeper
from converge.core.identity import Identity
from converge.core.task import Task
from converge.guests import guest
from converge.guests._messages import Answer, Ask, Seal
from converge.guests._tokens import Signer, digest, open_token
from tests.guests.checks import (
    SILENT,
    held,
    new_ask,
    on_host,
    payload_in,
    poll_of,
    postgres_as_soak,
    receipt_of,
    short_waits,  # noqa: F401  # a fixture
    store_name,
    verify,
)
from tests.guests.rig import until
from tests.thorough import THOROUGH

pytestmark = postgres_as_soak
YES_NO = ["yes", "no"]
FAILS = Exception("out of order")


async def seated(host, app, names, **pools):
    """Return guests with these names, and pools with these options in which all of them have a seat."""
    guests = [await host.by_hand(name, may=["work", "bid", "vote"], rate=10_000) for name in names]
    seats = [app.add(name, "guest") for name in names]
    made = {name: app.pool(name, **options) for name, options in pools.items()}
    for pool in made.values():
        for seat in seats:
            pool.add(seat)
    return guests, SimpleNamespace(**made)


async def worked(host, lab, value=900):
    """Return the id of a task that `lab` has completed."""
    async with App(host.store) as app:
        handle = await guest(lab.invitation.name, app).submit("ocr", pages=3).stored()
        await lab.answer(await new_ask(lab), value=value)
        await handle
    return handle.id


def resigned(host, token, kind, **changes):
    return Signer.of_file(host.key_file).sign(kind, json.dumps(payload_in(token) | changes))


def with_outcome(host, file, **changes):
    return file | {"outcome": resigned(host, file["outcome"], "outcome", **changes)}


def with_ballot(host, file, **changes):
    return with_outcome(host, file, ballot=payload_in(file["outcome"])["ballot"] | changes)


def of(file, *names):
    """Return the file with only the receipts of these guests."""
    return file | {
        "receipts": [receipt for receipt in file["receipts"] if payload_in(receipt["pass"])["name"] in names]
    }


def own(file, name):
    """Return the file as the guest has saved it."""
    return of(file, name) | {"outcome": None}


def assumed(output):
    return [line.strip() for line in output.partition("On the host's word:\n")[2].splitlines()]


# -- results


async def test_a_result_verifies_and_the_output_says_what_rests_on_the_host(host):
    lab, other = await host.by_hand("lab"), await host.by_hand("other")
    async with App(host.store) as app:
        task = Task(objective="ocr", inputs={"pages": 3}, required_capabilities=["guest:lab"])
        task.constraints |= {"max_retries": 1, "retry_backoff_sec": 0}
        handle = guest("lab", app).handle(app.tasks.submit(task))
        await lab.answer(await new_ask(lab), error="jam\n\x1b[2J")
        second = await new_ask(lab)
        assert "has not ended yet" in str(on_host(host, "receipt", handle.id).exception)
        await lab.answer(second, value={"words": 900, "scan": b"\xff"})
        await handle
    file, asked = receipt_of(host, handle.id[:8]), "  lab was asked to do 'ocr' with {'pages': 3}, and "
    assert {*verify(host, file, pins=[lab]).splitlines()} == {
        "Verified:",
        asked + r"failed: 'jam\n\x1b[2J'",
        asked + r"answered {'words': 900, 'scan': b'\xff'}",
        f"  the result of task {handle.id} is the answer of lab: " + r"{'words': 900, 'scan': b'\xff'}",
        "On the host's word:",
        "  nothing",
    }
    assert assumed(verify(host, file)) == [f"that the key {lab.signer.id[:16]} is lab; --pin lab=KEY settles that"]
    assert assumed(verify(host, file, pins=[lab, other])) == ["that other took no part"]
    assert assumed(verify(host, own(file, "lab"), pins=[lab]))[0].startswith(f"the outcome of {handle.id}")
    assert "no answer here is from other" in verify(host, own(file, "lab"), pins=[other])
    assert "not the expected one" in verify(host, file, host_id=other.signer.id)


async def test_the_host_cannot_forge_or_change_a_result(host):
    lab = await host.by_hand("lab")
    file, later = [receipt_of(host, await worked(host, lab, value)) for value in (900, 1)]
    (receipt,), signer, puppet = file["receipts"], Signer.of_file(host.key_file), Signer(Identity.generate())
    said = open_token(receipt["answer"], "answer", Answer).said

    def with_parts(**parts):
        seal = signer.sign("seal", Seal(digest((receipt | parts)["answer"]), time.time()))
        return file | {"receipts": [receipt | parts | {"seal": seal}]}

    ask = resigned(host, receipt["ask"], "ask", key=puppet.id)
    answer = puppet.sign("answer", replace(said, value=0, ask=open_token(ask, "ask", dict).digest))
    invented = with_parts(ask=ask, answer=answer, **{"pass": resigned(host, receipt["pass"], "pass", key=puppet.id)})
    assert "--pin lab=KEY settles that" in verify(host, invented)
    forgeries = [
        (invented, "you have pinned another"),
        (with_parts(answer=signer.sign("answer", replace(said, value=0))), "not the expected one"),
        (with_parts(ask=resigned(host, receipt["ask"], "ask", inputs={"pages": 4})), "do not belong together"),
        (with_parts(answer=later["receipts"][0]["answer"]), "do not belong together"),
        (file | {"receipts": later["receipts"]}, "does not come with its own receipts"),
        (with_outcome(host, file, answer="0" * 32), "which none has signed"),
        (with_outcome(host, file, answer=None), "is not from a guest whose key you have pinned"),
        (file | {"outcome": ""}, "not a compact JWS"),
        (file | {"receipts": []}, "no answer of a guest"),
    ]
    for forgery, problem in forgeries:
        assert problem in verify(host, forgery, pins=[lab])
    failed = with_outcome(host, file, answer=None, state="failed")
    assert assumed(verify(host, failed, pins=[lab])) == [
        f"that task {said.about} is failed, without the result of a guest"
    ]
    assert "two different outcomes" in verify(host, file, failed, pins=[lab])


# -- ballots

GOVERNANCES = {
    "democratic": "democratic",
    "dictatorial": {"use": "dictatorial", "leader_id": "a"},
    "veto": {"use": "veto", "veto_agent_id": "a"},
    "quorum": {"use": "quorum", "quorum": 0.6},
    "empirical": {"use": "empirical", "weights": {"a": 3, "b": 1, "c": 1}},
    "bicameral": {"use": "bicameral", "chamber_a": ["a"], "chamber_b": ["b", "c"]},
}
BALLOTS = [
    ("democratic", {}, ["yes", "yes", "no"], "yes"),
    ("democratic", {}, ["yes", "no", None], None),
    ("democratic", {"tie_breaker": "no"}, ["yes", "no", None], "no"),
    ("democratic", {}, ["yes", "yes", SILENT], "yes"),
    ("democratic", {"fallback": "no"}, ["yes", None, FAILS], "no"),
    ("dictatorial", {}, ["no", "yes", "yes"], "no"),
    ("dictatorial", {}, [SILENT, "yes", "yes"], None),
    ("veto", {}, ["veto", "yes", "yes"], None),
    ("veto", {}, [FAILS, "yes", "yes"], None),
    ("quorum", {}, ["yes", "yes", SILENT], "yes"),
    ("quorum", {}, ["yes", "yes", FAILS], "yes"),
    ("quorum", {}, ["yes", SILENT, SILENT], None),
    ("empirical", {}, ["no", "yes", "yes"], "no"),
    ("empirical", {"weights": {"a": 0.5, "b": 2}}, ["no", "yes", "no"], "yes"),
    ("bicameral", {}, ["yes", "yes", "yes"], "yes"),
    ("bicameral", {"chambers": {"a": ["a", "b"], "b": ["c"]}}, ["yes", "yes", "no"], None),
]


async def test_honest_ballots_verify(host):
    app = App(host.store)
    guests, pools = await seated(host, app, "abc", **{name: {"governance": it} for name, it in GOVERNANCES.items()})
    async with app.workers():
        for governance, rules, votes, option in BALLOTS if THOROUGH else BALLOTS[::2]:
            ballot = getattr(pools, governance).ballot("go?", YES_NO, rules=rules)
            report = await held(ballot, dict(zip(guests, votes, strict=True)))
            output = verify(host, receipt_of(host, report.id), pins=guests)
            assert f"{report.id} gives {'no decision' if option is None else repr(option)}, as" in output, votes
            silent = ", ".join(name for name, vote in zip("abc", votes, strict=True) if vote is SILENT)
            assert assumed(output) == [f"that {silent} gave no answer" if silent else "nothing"]


async def test_the_host_cannot_change_a_ballot(host, tmp_path, monkeypatch):
    app = App(host.store)
    policies = {"all": {"governance": "democratic"}, "some": {"governance": "quorum"}}
    guests, pools = await seated(host, app, "abc", **policies)
    async with app.workers():
        files = []
        for pool, votes in [
            (pools.all, ["yes", "no", "no"]),
            (pools.all, ["yes", "yes", "yes"]),
            (pools.all, ["yes", None, SILENT]),
            (pools.some, ["yes", "yes", FAILS]),
        ]:
            report = await held(pool.ballot("go?", YES_NO), dict(zip(guests, votes, strict=True)))
            files.append(receipt_of(host, report.id))
    file, other, blocked, failed = files
    ballot, other_id = payload_in(file["outcome"])["ballot"], payload_in(other["outcome"])["about"]
    a, b, c = sorted(ballot["names"], key=ballot["names"].get)
    without_c = {"votes": {a: "yes", b: "no"}, "winner": None}
    changed_votes = [
        with_ballot(host, file, votes={a: "yes", b: "no", c: "yes"}, winner="yes"),
        with_ballot(host, file, **without_c, abstained=[c]),
        with_ballot(host, file, **without_c, missing={c: "silent"}, blocking=[c]),
        with_ballot(host, file, **without_c),
    ]
    for forgery in changed_votes:
        assert "the host has sealed 'no' from c" in verify(host, forgery, pins=guests)
        assert "the host has sealed 'no' from c" in verify(host, of(forgery, "a", "b"), own(file, "c"), pins=guests)
    for forgery in changed_votes[:2]:
        assert "no receipt here shows the answer that is counted for c" in verify(
            host, of(forgery, "a", "b"), pins=guests
        )
    assert assumed(verify(host, of(changed_votes[2], "a", "b"), pins=guests)) == ["that c gave no answer"]

    changed_terms = [
        {"governance": {"use": "dictatorial", "leader_id": a}, "winner": "yes"},
        {"rules": {"fallback": "yes"}},
        {"question": "stop?"},
        {"options": [*YES_NO, "later"]},
        {
            "electorate": sorted([a, b, c, "d", "e"]),
            "votes": ballot["votes"] | {"d": "yes", "e": "yes"},
            "winner": "yes",
        },
        {"names": {a: "b", b: "a", c: "c"}},
        {"extra_options": {a: ["veto"]}},
        {"has_calls": False},
        {"deadline": 1.0},
    ]
    late = [it | {"seal": resigned(host, it["seal"], "seal", at=ballot["deadline"] + 1)} for it in file["receipts"]]
    forgeries = [
        *((with_ballot(host, file, **changes), "has other terms") for changes in changed_terms),
        (with_ballot(host, file, winner="yes"), "the host announces 'yes', and the recount gives 'no'"),
        (with_ballot(host, file, winner=None), "the recount gives 'no'"),
        (with_ballot(host, file, is_withdrawn=True), "the recount gives None"),
        (with_ballot(host, file, blocking=[b, c], winner=None), "both as answered and as missing"),
        (
            with_ballot(host, file, replicas={"d": a}, votes=ballot["votes"] | {"d": "yes"}, winner=None),
            "does not have",
        ),
        (with_ballot(host, file, votes=5), "cannot be counted again"),
        (changed_votes[2] | {"receipts": late}, "the host has sealed 'no' from c"),
        (with_ballot(host, blocked, blocking=[], winner="yes"), "as if the missing vote of c did not matter"),
        (with_ballot(host, failed, blocking=[]), "as if the missing vote of c did not matter"),
        (with_outcome(host, file, about=other_id, ballot=ballot | {"id": other_id}), "not come with its own receipts"),
        (with_outcome(host, other, ballot=ballot), "another id"),
    ]
    for forgery, problem in forgeries:
        assert problem in verify(host, forgery, pins=guests)

    def asked_anew(**changes):
        """Return the ballot with only a's receipt, for which the host has sent another ask."""
        (receipt,) = of(file, "a")["receipts"]
        ask = resigned(host, receipt["ask"], "ask", **changes)
        answer = guests[0].signer.sign("answer", guests[0].answer_to(open_token(ask, "ask", Ask), value="yes"))
        seal = resigned(host, receipt["seal"], "seal", answer=digest(answer))
        return file | {"receipts": [receipt | {"ask": ask, "answer": answer, "seal": seal}]}

    assert assumed(verify(host, asked_anew(), pins=guests[:1])) == [
        "the answers of b ('no'), c ('no'), which are not signed"
    ]
    for inputs in ({"question": "lunch?", "options": YES_NO}, {"question": "go?", "options": ["yes"]}):
        assert "has other terms" in verify(host, asked_anew(inputs=inputs), pins=guests[:1])

    # Whoever writes a file chooses its governance, and can make `verify` load nothing but an installed one.
    (tmp_path / "planted.py").write_text("Model = None")
    monkeypatch.syspath_prepend(tmp_path)
    terms = payload_in(file["receipts"][0]["ask"])["terms"]
    tables = [{"use": name} for name in ("planted", "planted:Model", "planted.Model", "planted.py", "sqlite", "guests")]
    for table in [*tables, {"use": "democratic", "model": {"use": "planted:Model"}}]:
        forgery = with_ballot(host, asked_anew(terms=terms | {"governance": table}), governance=table)
        assert "cannot be counted again" in verify(host, forgery)
    assert "planted" not in sys.modules


async def test_a_cancelled_ballot_or_auction_is_no_fault_of_the_host(host):
    app = App(host.store)
    (a, b), pools = await seated(host, app, "ab", fleet={"governance": "democratic"})
    ballots = PoolBallots(PoolManager(host.store))

    @app.workflow
    async def decide() -> str:
        return (await pools.fleet.ballot("go?", YES_NO)).id

    async with app.workers():
        handle = await decide.submit().stored()
        ask, _ = await new_ask(a), await new_ask(b)
        await a.answer(ask, value="yes")
        await until(lambda: ballots.get(ask.said.about).votes)
        app.tasks.cancel_task(handle.id)
        await until(lambda: ballots.get(ask.said.about).is_withdrawn)
        first = receipt_of(host, ask.said.about)
        second = receipt_of(host, await held(decide.handle(app.tasks.requeue(handle.id)), {b: "yes"}))

        bidding = asyncio.create_task(pools.fleet.bidding("van"))
        bid, _ = await new_ask(a), await new_ask(b)
        await a.answer(bid, value=5)
        bidding.cancel()
        await asyncio.wait([bidding])

    output = verify(host, first, pins=[a])
    assert assumed(output) == [f"that ballot {ask.said.about} was withdrawn, and so has decided nothing"]
    assert "recount" not in output
    assert assumed(verify(host, second, pins=[b])) == ["the answers of a ('yes'), which are not signed"]
    assert "cancelled and retried keeps its votes" in verify(host, first, second, pins=[a, b])
    output = verify(host, receipt_of(host, bid.said.about), pins=[a])
    assert assumed(output) == [f"that auction {bid.said.about} was withdrawn, and so has sold nothing"]


# -- auctions

AUCTIONS = [
    ({}, [5, 7.5], "b as the winner, for 7.5", "nothing"),
    ({"second_price": True}, [5, 7.5], "b as the winner, for 5", "nothing"),
    ({"reverse": True}, [5, 7.5], "a as the winner, for 5", "nothing"),
    ({"reverse": True, "second_price": True, "reserve_price": 6}, [5, 7.5], "a as the winner, for 6", "nothing"),
    ({"second_price": True, "reserve_price": 6.5}, [None, 7], "b as the winner, for 6.5", "nothing"),
    ({"reserve_price": 10}, [5, 7], "no sale", "nothing"),
    ({}, [0, FAILS], "a as the winner, for 0", "nothing"),
    ({}, [5, 5], "as the winner, for 5", "was the first of those with the same bid"),
]


async def test_honest_auctions_verify_and_the_host_cannot_change_one(host):
    class Local(Member):
        def bid(self, item):
            return 4

    app = App(host.store)
    guests, pools = await seated(host, app, "ab", fleet={}, wary={"trust": "default", "trust_threshold": 0.4})
    pools.wary.add(app.add("local", Local))

    async def sold(pool, bids, **rules):
        report = await held(pool.bidding("van", **rules), dict(zip(guests, bids, strict=True)))
        return receipt_of(host, report.id)

    async with app.workers():
        for rules, bids, sale, word in AUCTIONS:
            output = verify(host, await sold(pools.fleet, bids, **rules), pins=guests)
            assert f"{sale}, as the host has announced" in output
            assert [word in line for line in assumed(output)] == [True]
        file = await sold(pools.fleet, [5, 8], second_price=True, reserve_price=2)
        about = payload_in((await sold(pools.wary, [5, 8]))["outcome"])["about"]
        seats = {name: seat for seat, name in host.store.get(f"auction:{about}")["names"].items()}
        PoolManager(host.store).get_pool("wary").trust_model.update_trust(seats["b"], -0.5)
        wary = await sold(pools.wary, [5, 8], second_price=True)
        await guests[1].poll(leaving=True)
        away = receipt_of(host, (await held(pools.fleet.bidding("van"), {guests[0]: 3})).id)

    assert assumed(verify(host, away, pins=guests)) == ["that b gave no answer"]
    output = verify(host, wary, pins=guests)
    assert "give a as the winner, for 4," in output
    words = ["the answers of local (4), which are not signed", "that it trusts b too little to count their bids"]
    assert assumed(output) == words

    terms = payload_in(file["outcome"])["terms"]
    forgeries = [
        ({"winner": "a"}, "the bids give b for 5"),
        ({"price": 8}, "the bids give b for 5"),
        ({"winner": None, "price": None}, "the bids give b for 5"),
        ({"bids": {"a": 7, "b": 8}, "price": 7}, "sealed 5 from a, and counted 7"),
        ({"bids": {"a": None, "b": 8}, "price": 2}, "sealed 5 from a, and counted None"),
        ({"bids": {"b": 8}, "missing": ["a"], "price": 2}, "sealed 5 from a, and counted nothing"),
        ({"reserve_price": 7, "price": 7}, "other terms"),
        ({"reserve_price": None}, "other terms"),
        ({"reserve_price": 7, "price": 7, "terms": terms | {"reserve": digest("x:7.0")}, "salt": "x"}, "other terms"),
        ({"terms": terms | {"second_price": False}, "price": 8}, "other terms"),
        ({"terms": terms | {"reverse": True}}, "other terms"),
        ({"distrusted": ["b"], "winner": "a", "price": 2}, "which the terms do not allow"),
        ({"withdrawn": True}, "that it has withdrawn"),
        ({"about": about}, "not come with its own receipts"),
    ]
    for changes, problem in forgeries:
        assert problem in verify(host, with_outcome(host, file, **changes), pins=guests)
    assert "is counted for a" in verify(host, of(with_outcome(host, file, **forgeries[3][0]), "b"), pins=guests)
    nobody = with_outcome(host, wary, distrusted=["a", "b", "local"], winner=None, price=None)
    assert "which the terms do not allow" in verify(host, nobody, pins=guests)


# -- the host's key


async def test_guests_go_on_through_rotations_and_old_receipts_verify(host, monkeypatch):
    async def statuses_become(status):
        async with asyncio.timeout(20):
            while [(await lab.post("poll", poll_of(lab)))[0] for _ in host.urls] != [status] * 2:  # noqa: ASYNC110  # they follow the store
                await asyncio.sleep(0.01)

    def crash(*_):
        raise OSError("power cut")

    def rotate_elsewhere(*flags):
        """Rotate on another machine, and then copy the key to the gateways."""
        result = on_host(host, "rotate", *flags, "--key", str(copy))
        assert result.exit_code == 0, result.exception
        assert Signer.of_file(copy).id in result.output
        return Signer.of_file(copy).id

    lab, copy = await host.by_hand("lab", rate=10_000), host.folder / "elsewhere.pem"
    task_id = await worked(host, lab)
    old = receipt_of(host, task_id)
    assert "does not have the host's key" in str(on_host(host, "rotate", "--key", str(copy)).exception)
    assert not [*host.folder.glob("elsewhere*")]
    copy.write_bytes(host.key_file.read_bytes())
    copy.chmod(0o600)

    with monkeypatch.context() as patch:  # after the store has the new key, and before the file has
        patch.setattr(Path, "replace", crash)
        assert on_host(host, "rotate", "--key", str(copy)).exit_code == 1
    await statuses_become(503)
    assert "If a rotation was interrupted, repeat it" in str(on_host(host, "receipt", task_id).exception)
    ids = [host.id, rotate_elsewhere(), rotate_elsewhere()]
    await statuses_become(503)
    host.key_file.write_bytes(copy.read_bytes())
    await statuses_become(200)

    again, new = receipt_of(host, task_id), receipt_of(host, await worked(host, lab))
    assert len(new["rotations"]) == 2  # repeating has finished the first
    for host_id in ids:
        for files in ([again], [new], [old, again]):
            output = verify(host, *files, pins=[lab], host_id=host_id)
            assert assumed(output) == [f"that its key {host.id[:16]}, which it has since replaced, was not stolen"]
    assert verify(host, old, pins=[lab]).startswith("Verified")
    one_sided = new | {"rotations": [[by_old, by_old] for by_old, _ in new["rotations"]]}
    assert "not signed by both" in verify(host, one_sided)

    copy.unlink()
    fresh = rotate_elsewhere("--lost")
    host.key_file.write_bytes(copy.read_bytes())
    await statuses_become(403)
    assert host.store.get("guests.guest:lab")["revoked_at"]
    saved = receipt_of(host, task_id)
    assert verify(host, saved, pins=[lab], host_id=ids[-1]).startswith("Verified")
    assert "not the expected one" in verify(host, saved, host_id=fresh)
    lab = await host.by_hand("lab")
    assert assumed(verify(host, receipt_of(host, await worked(host, lab)), pins=[lab], host_id=fresh)) == ["nothing"]


# -- how long they stay


async def test_receipts_go_with_their_task_and_the_store_check_knows_the_records(host):
    def converge(*arguments):
        return CliRunner().invoke(cli, arguments, env={"CONVERGE_STORE": store_name(host)})

    def receipts():
        return [key for key in host.store.list("") if "+guests:" in key or key.startswith("guests.vote:")]

    app = App(host.store)
    (lab,), pools = await seated(host, app, ["lab"], fleet={"governance": "democratic"})
    async with app.workers():
        await held(pools.fleet.ballot("go?", YES_NO), {lab: "yes"})
    forgotten, kept = await worked(host, lab), await worked(host, lab)
    assert len(receipts()) == 3
    assert "sound" in converge("store", "check").output
    assert converge("forget", forgotten, "--yes").exit_code == 0
    assert len(receipts()) == 2
    assert receipt_of(host, kept)

    for number in range(len(host.urls)):
        await host.stop(number)
    sweeper = Sweeper(
        host.store, clock=SimpleNamespace(time=lambda: time.time() + 31 * 86_400, monotonic=time.monotonic)
    )
    while sweeper.step():
        pass
    assert receipts() == []

    keys = [f"guests.{kind}:x" for kind in ("host", "guest", "presence", "ask", "vote", "job")]
    host.store.put_many({key: {"tokens": 5} for key in keys})
    output = converge("store", "check").output
    assert [key for key in keys if key not in output] == []
