"""A write wakes one of the idle processes that are alike."""

import subprocess
import sys
from contextlib import ExitStack, closing
from multiprocessing.connection import wait

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.postgres import PostgresStore
from tests.e2e.conftest import wait_for
from tests.storage_postgres.conftest import execute

pytestmark = pytest.mark.usefixtures("no_false_alarms")
JOBS = """
import os
from converge.app import App
app = App()
@app.task
async def job():
    return os.getpid()
"""


class Member:
    """The store of one process, with notices of tasks and of mail."""

    def __init__(self, stack, url, family):
        self.store = stack.enter_context(PostgresStore(url))
        self.tasks = stack.enter_context(closing(self.store.notices_under(family)))
        self.mail = stack.enter_context(closing(self.store.notices_under("mail:")))


class Members:
    """Processes that rest, and a store that writes."""

    def __init__(self, stack, server, url, schema):
        self.stack = stack
        self.server = server
        self.url = url
        self.schema = schema
        self.all = []
        self.writer = stack.enter_context(PostgresStore(url))
        self.writer.put("first", 1)

    def add(self, team="workers", family="task"):
        self.all.append(member := Member(self.stack, self.url, family))
        member.mail.clear()
        member.tasks.rest(team)
        assert is_signalled(member.mail), "joining signals all notices"
        return member

    def resting(self):
        """The backends of the live members, oldest first."""
        return resting(self.server, self.schema)

    def woken_by(self, key):
        """The members whose tasks are signalled by a write. Mail, which each gets in order, shows when to look."""
        self.flush()
        for member in self.all:
            member.tasks.clear()
        self.writer.put(key, 1)
        self.flush()
        return [member for member in self.all if is_signalled(member.tasks, 0)]

    def flush(self):
        for _ in range(2):  # notifications that arrive together are signalled in any order
            for member in self.all:
                member.mail.clear()
            self.writer.put("mail:1", 1)
            assert all(is_signalled(member.mail) for member in self.all)


def is_signalled(notices, timeout_sec=30):
    return bool(wait([notices], timeout_sec))


def resting(server, schema):
    live = "pg_locks ON locktype = 'advisory' AND objsubid = 1 AND (classid::bigint << 32 | objid::bigint) = id"
    query = f"SELECT pid FROM {schema}.resting JOIN {live} AND mode = 'ExclusiveLock' ORDER BY since"
    return [pid for (pid,) in execute(server, query)]


@pytest.fixture
def members(server, url, schema):
    with ExitStack() as stack:
        yield Members(stack, server, url, schema)


def test_the_newest_of_each_team_is_woken_and_mail_reaches_all(members):
    _, newest, other = members.add(), members.add(), members.add("others")
    assert members.woken_by("task:1") == [newest, other]
    assert members.woken_by("unrelated") == []


def test_one_name_on_two_families_is_two_teams(members):
    both = [members.add(), members.add(family="vote")]
    members.flush()
    for member in both:
        member.tasks.clear()
    members.writer.put_many({"task:1": 1, "vote:1": 1})
    assert all(is_signalled(member.tasks) for member in both)


def test_the_next_write_wakes_another_when_a_connection_has_died(members, proxy):
    oldest, second = members.add(), members.add()
    members.url = proxy.through(members.url)
    members.all.remove(members.add())
    with proxy.outage():
        wait_for(lambda: len(members.resting()) == 2, "the backend to end")
        assert members.woken_by("task:1") == [second]
    wait_for(lambda: len(members.resting()) == 3, "it to join again")
    assert members.woken_by("task:2") == []
    assert not is_signalled(oldest.tasks, 0)


def test_one_that_stops_resting_hands_over_and_hears_everything(members):
    oldest, second, newest = members.add(), members.add(), members.add()
    assert members.woken_by("task:1") == [newest]
    newest.tasks.clear()
    newest.tasks.rest(None)
    assert is_signalled(second.tasks), "for the write that the newest may have left undone"
    assert is_signalled(newest.tasks)
    assert not is_signalled(oldest.tasks, 0)
    assert members.woken_by("task:2") == [second, newest]


@pytest.mark.parametrize("prefix", ["task", ""])
def test_a_second_receiver_of_the_family_keeps_its_process_listening(members, prefix):
    older, newest = members.add(), members.add()
    with closing(older.store.notices_under(prefix)) as second:
        wait_for(lambda: len(members.resting()) == 1, "it to leave")
        assert members.woken_by("task:1") == [older, newest]
        assert is_signalled(second)
    wait_for(lambda: len(members.resting()) == 2, "it to join again")


@pytest.mark.soak
def test_another_worker_process_takes_over_from_one_that_is_killed(server, url, schema, tmp_path):
    def do_job():
        return tasks.wait(tasks.submit(Task(objective="job", required_capabilities=["job"])), 60).result

    command = [sys.executable, "-m", "converge.cli", "run", "jobs.py", "--store", url]
    with PostgresStore(url) as store, ExitStack() as stack:
        store.put("first", 1)
        tasks, runs = TaskManager(store), {}
        for host in (tmp_path / "a", tmp_path / "b"):
            host.mkdir()
            (host / "jobs.py").write_text(JOBS)
            run = stack.enter_context(subprocess.Popen(command, cwd=host))
            stack.callback(run.kill)
            runs[run.pid] = run
        wait_for(lambda: len(resting(server, schema)) == 2, "both to rest")
        assert len(execute(server, f"SELECT DISTINCT team FROM {schema}.resting")) == 1
        woken = runs.pop(do_job())
        woken.kill()
        woken.wait()
        wait_for(lambda: len(resting(server, schema)) == 1, "the other to be the team")
        assert [do_job()] == [*runs]
