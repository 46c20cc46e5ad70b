"""Files as people save them, input past the limits, and JSON with dollar keys."""

import io
import json
import os
import subprocess
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from converge.application.config import load_config
from converge.cli import _options, _rows
from converge.coordination.task_manager import TaskManager
from converge.core.identity import Identity
from converge.core.plain import from_json, to_json
from converge.core.text import read_text
from converge.extensions.storage.sqlite import SQLiteStore
from converge.network.transport.websocket._command import _allowed
from converge.observability.replay import ReplayLog
from converge.runtime.errors import ConfigError
from tests.cli.echo_app import app, echo, relay

CONFIG = '[store]\nuse = "sqlite"\npath = "é.db"\n'


class Pipe(io.RawIOBase):
    """Delivers `data` in pieces of `size` bytes, `times` times."""

    def __init__(self, data, size, times=1):
        self.pieces = (data[at : at + size] for _ in range(times) for at in range(0, len(data), size))

    def readable(self):
        return True

    def readinto(self, buffer):
        piece = next(self.pieces, b"")
        buffer[: len(piece)] = piece
        return len(piece)


@pytest.fixture
def tasks(tmp_path):
    (tmp_path / "converge.toml").write_text(CONFIG, "utf-8")
    with SQLiteStore(tmp_path / "é.db") as store:
        yield TaskManager(store)


@pytest.mark.parametrize("mark", ["", "\ufeff"])
def test_text_is_read_whole_even_a_byte_at_a_time(mark):
    data = f"{mark}a é\r\n𝄞\u2028\rb".encode()
    assert read_text(io.BufferedReader(Pipe(data, 1))) == "a é\n𝄞\u2028\nb"


@pytest.mark.parametrize("data", [b"a\n\xe9", b"\xef\xbb\xbfa\n\xe9", b"abcd\n\0"])
def test_what_is_not_text_is_named_with_its_line_and_a_fix(tmp_path, data):
    (tmp_path / "f").write_bytes(data)
    with pytest.raises(ValueError, match=r"f, line 2: .*; save it as UTF-8"):
        read_text(tmp_path / "f")


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_another_encoding_is_refused_with_the_name_of_the_file(converge, tasks, tmp_path, encoding):
    for name, text in {"a.json": '{"a": "b"}', "a.jsonl": '{"a": "b"}\n', "a.csv": "a\nb\n"}.items():
        (tmp_path / name).write_text(text, encoding)
        error = converge("submit", "f", f"@{name}").err
        assert f"{name}, line 1: " in error
        assert "save it as UTF-8" in error
    assert tasks.find_ids("") == []
    (tmp_path / "converge.toml").write_text("[store]", encoding)
    with pytest.raises(ConfigError, match=r"converge\.toml.*line 1: .*; save it as UTF-8"):
        load_config(tmp_path / "converge.toml")


@pytest.mark.parametrize(("saved", "named"), [("utf-16", "utf-16"), ("cp1252", "cp1252"), ("utf-8-sig", "utf-8")])
def test_rows_are_read_in_the_encoding_that_is_named(converge, tasks, tmp_path, saved, named):
    (tmp_path / "a.csv").write_text("a\né\n", saved)
    task_id = converge("submit", "f", "@a.csv", "--encoding", named).out.strip()
    assert tasks.get_task(task_id).inputs == {"a": "é"}


@pytest.mark.parametrize(
    ("saved", "named", "error"),
    [
        ("utf-8-sig", "cp1252", "a.csv is marked as UTF-8; leave out --encoding"),
        ("utf-16", "cp1252", "a.csv, line 1: not cp1252 text"),
        ("utf-8", "utf-16", "a.csv: not utf-16 text"),
    ],
)
def test_rows_that_contradict_the_named_encoding_are_refused(converge, tasks, tmp_path, saved, named, error):
    (tmp_path / "a.csv").write_text("a\né\n", saved)
    assert error in converge("submit", "f", "@a.csv", "--encoding", named).err
    assert tasks.find_ids("") == []


def test_each_kind_of_file_is_read_as_windows_saves_it(converge, tasks, tmp_path):
    identity = Identity.generate()
    identity.save(tmp_path / "key.pem")
    ReplayLog().export(tmp_path / "log")
    files = {"a.json": '{"a":\n"é"}', "a.jsonl": '{"a": "é"}\n', "a.csv": "a\né\n", "ids": f"# é\n{'a' * 64}\n"}
    files |= {name: (tmp_path / name).read_text("utf-8") for name in ("converge.toml", "key.pem", "log")}
    for name, text in files.items():
        (tmp_path / name).write_text(text, "utf-8-sig", newline="\r\n")
    ids = [converge("submit", "f", f"@a.{form}").out.strip() for form in ("json", "jsonl", "csv")]
    assert [task.inputs for task in tasks.get_tasks(ids)] == [{"a": "é"}] * 3
    assert Identity.load(tmp_path / "key.pem").fingerprint == identity.fingerprint
    assert _allowed(("ids",)) == {"a" * 64}
    ReplayLog().load(tmp_path / "log")


@pytest.mark.soak
def test_arguments_paths_and_output_are_utf_8_in_the_c_locale(tasks, tmp_path):
    (tmp_path / "ü.json").write_text('{"a": "ü"}', "utf-8")
    script = f"""converge() {{ '{sys.executable}' -m converge.cli "$@"; }}
    converge submit größe '{{"a": "é"}}' --id é && converge submit f @ü.json --id ü --store sqlite:é.db &&
    converge cancel ü"""
    environment = os.environ | {"LC_ALL": "C"}
    done = subprocess.run(["/bin/sh", "-c", script], cwd=tmp_path, env=environment, capture_output=True, check=False)
    assert done.stdout.decode() == "é\nü\nCancelled ü.\n", done.stderr
    found = [(task.objective, task.inputs) for task in tasks.get_tasks(["é", "ü"])]
    assert found == [("größe", {"a": "é"}), ("f", {"a": "ü"})]


def test_piped_rows_that_are_read_ahead_keep_their_text_and_line(converge, tasks, monkeypatch):
    def submit(text):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(Pipe(text.encode(), 3))))
        return converge("submit", "f", "-", "--format", "csv")

    monkeypatch.setattr(_rows, "_CHECKED_ON_ARRIVAL", 2)
    text = 'a\r\n"é\nx"\r\ny\r\n'
    assert [task.inputs for task in tasks.get_tasks(submit(text).out.split())] == [{"a": "é\nx"}, {"a": "y"}]
    assert "standard input, line 5: the number of cells" in submit(f"{text}y,z").err


@pytest.mark.parametrize("form", ["json", "jsonl", "csv"])
@pytest.mark.parametrize("data", [b"{}\n", b"\n", b"x", b"\0"])
def test_endless_input_is_rejected(converge, tasks, monkeypatch, form, data):
    monkeypatch.setattr(_options, "_MAX_BYTES", 1000)
    monkeypatch.setattr(_rows, "_MAX_CHARACTERS", 1000)
    monkeypatch.setattr(_rows, "_MAX_PIPED_LINES", 10)
    monkeypatch.setattr(_rows, "_CHECKED_ON_ARRIVAL", 2)
    pipe = Pipe(data * 4, 4, times=100_000)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(pipe)))
    done = converge("submit", "f", "-", "--format", form)
    assert done.code in (1, 2)
    assert done.err.splitlines()[-1].startswith("Error: standard input")
    assert next(pipe.pieces)
    assert tasks.find_ids("") == []


@pytest.mark.parametrize("value", ["[" * 5000, "{" + "a." * 5000 + "a = 1}", "9" * 5000], ids=len)
def test_toml_past_the_limits_is_rejected_wherever_it_is_written(tmp_path, value):
    (tmp_path / "bad.toml").write_text(f"store.x = {value}")
    (tmp_path / "empty.toml").touch()
    for file, *rest in (["bad"], ["empty", [f"store.x={value}"]], ["empty", [], {"CONVERGE_STORE__X": value}]):
        with pytest.raises(ConfigError, match=r"^.{,300}invalid TOML"):
            load_config(tmp_path / f"{file}.toml", *rest)


def nested(depth):
    return json.loads("[" * depth + "]" * depth)


def test_the_deepest_input_and_event_that_are_accepted_come_back(converge, tasks, tmp_path):
    async def work():
        waiting = relay.submit()
        with pytest.raises(TypeError, match="nested deeper"):
            await waiting.send("e", nested(61))
        with pytest.raises(TypeError, match="nested deeper"):
            echo.submit(nested(62))
        await waiting.send("e", nested(60))
        return await echo.submit(nested(61)), await waiting

    assert app.run(work()) == (nested(61), nested(60))
    for form in ("json", "jsonl"):
        (tmp_path / "inputs").write_text(json.dumps({"value": nested(62)}))
        assert "nested deeper" in converge("submit", "echo", "@inputs", "--format", form).err
    assert tasks.list_pending_tasks() == []


@pytest.mark.parametrize(
    "value", [{"$ref": "#/a"}, {"$bytes": "no!"}, {"$bytes": 1}, {"$float": "1.5"}, {"$dict": {"a": 1}}, {"$dict": 1}]
)
def test_dollar_keys_arrive_and_come_back_as_written(converge, tasks, value):
    for task_id, inputs in (("whole", value), ("inside", {"a": [value]})):
        assert converge("submit", "f", json.dumps(inputs), "--id", task_id).code == 0
        assert tasks.get_task(task_id).inputs == inputs
        assert json.loads(converge("task", task_id, "--json").out)["inputs"] == inputs


@pytest.mark.soak
@settings(derandomize=True, max_examples=150, deadline=None)
@given(
    st.recursive(
        st.sampled_from([1, "eA==", "7ff0000000000000", b"x", float("inf")]),
        lambda inner: st.dictionaries(st.sampled_from(["$bytes", "$float", "$dict", "$ref", "a"]), inner, max_size=2),
    )
)
def test_json_loses_nothing_and_the_strict_form_stays_readable(value):
    assert from_json(to_json(value)) == from_json(to_json(value, strict=True)) == value
