"""A folder of skills loads as people save it, or is refused with the file and the cause."""

import asyncio
import logging
import re
import unicodedata

import pytest

from converge.core.errors import ToolParameterError
from converge.skills import Skills, skill_tools

pytestmark = pytest.mark.quick

SKILL = "---\nname: refunds\ndescription: For the café.\n---\n\nPay back.\nBe kind.\n"
RETURNS = " Returns instructions to follow."
PNG = b"\x89PNG\r\n\x1a\n\0\0"


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)


def write_skills(folder, *names):
    write(folder, {f"{number}/SKILL.md": SKILL.replace("refunds", name) for number, name in enumerate(names)})


def load(folder, **options):
    return {tool.name: tool for tool in asyncio.run(Skills(folder, **options).open())}


def read(tool, **params):
    return asyncio.run(tool.run(params))


def listed_files(tool):
    return re.findall(r"^- (.*)", read(tool), re.MULTILINE)


@pytest.mark.parametrize(
    "content",
    [
        SKILL.encode("utf-8-sig"),
        SKILL.replace("\n", "\r\n"),
        SKILL.replace("\n", "\r"),
        SKILL.replace("\n", " \n", 4),
        "\n" + SKILL,
        SKILL.replace(": ", ":\N{NO-BREAK SPACE}"),
        SKILL.replace("name: refunds\n", ""),
        SKILL.replace("refunds", '"refunds"  # do not rename'),
        SKILL.replace("name:", "allowed-tools: Bash(git:*)\nargument-hint: [order] [sum]\ntags:\n- shop\nname:"),
    ],
)
def test_a_file_loads_alike_however_it_is_saved(tmp_path, content):
    write(tmp_path, {"refunds/SKILL.md": content})
    tool = load(tmp_path)["skill_refunds"]
    assert tool.description == "For the café." + RETURNS
    assert read(tool) == "Pay back.\nBe kind."


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("Use when: it broke", "Use when: it broke"),
        ("Use when:\n  it broke, or: it is late", "Use when: it broke, or: it is late"),
        ("For order #12 and later", "For order #12 and later"),
        ("For orders  # ask Ann first", "For orders"),
        ('"Broken" or "late" goods', '"Broken" or "late" goods'),
        ("[beta] `refund` it", "[beta] `refund` it"),
        ('"Use when: \\"late\\""', 'Use when: "late"'),
        ("'It''s\nlate'", "It's late"),
        (">-\n  Use when: late\n\n  or #1", "Use when: late or #1"),
        ("|\n  Late\n  ---\n  goods", "Late --- goods"),
        ("\n  Late\n  goods", "Late goods"),
        ("no", "no"),
    ],
)
def test_a_description_is_read_as_it_was_meant(tmp_path, written, meant):
    write(tmp_path, {"refunds/SKILL.md": SKILL.replace("For the café.", written)})
    assert load(tmp_path)["skill_refunds"].description == meant + RETURNS


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("", "must begin with a name and a description"),
        ("# Refunds\n" + SKILL, "must begin with a name and a description"),
        ("---\nname: refunds\ndescription: Late.\nPay back.", "between two lines of ---"),
        ("---\n---\nPay back.", "needs the lines `name"),
        (SKILL.replace("For the café.", ""), "has no description"),
        (SKILL.replace("For the café.", "[a, b]"), "description in line 3 must be a text"),
        (SKILL.replace("For the café.", '"Late'), "invalid YAML from line 3 on"),
        (SKILL.replace("For the café.", "When: a\n  or b\nand c"), "invalid YAML from line 5 on"),
        (SKILL.replace("refunds", "[refunds"), "invalid YAML from line 2 on"),
        (SKILL.replace("refunds", "a\nname: b"), "line 3 has a second name"),
        (SKILL.replace("refunds", '"?"'), "needs a letter or a digit"),
        (SKILL.replace("refunds", "\x1b[1mrefunds"), "line 2 has the control character"),
        (SKILL.encode("utf-16"), "save it as UTF-8"),
        (SKILL.encode("cp1252"), "line 3 is not UTF-8"),
        pytest.param(SKILL.replace("For the café.", "[" * 600 + "]" * 600), "nested too deeply", id="deep"),
        pytest.param(SKILL + "x" * 512 * 1024, "more than 512 KiB", id="large"),
    ],
)
def test_an_invalid_skill_is_refused_with_its_file_and_the_cause(tmp_path, content, cause):
    write(tmp_path, {"refunds/SKILL.md": content})
    with pytest.raises(ValueError, match=cause) as refused:
        load(tmp_path)
    assert str(tmp_path / "refunds" / "SKILL.md") in str(refused.value)


def test_each_name_gives_a_tool_that_vendors_take(tmp_path):
    write_skills(tmp_path, "late-goods", "PDF Forms", "Rückgabe", "404", "返金", "配送", "a" * 63 + "b", "a" * 63 + "c")
    names = [*load(tmp_path)]
    assert names[:5] == ["skill_late_goods", "skill_pdf_forms", "skill_ruckgabe", "skill_404", "skill_fa5fb1e2"]
    assert len(names) == 8
    assert all(re.fullmatch("[a-z0-9_]{1,64}", name) for name in names)


def test_two_names_that_give_one_tool_are_refused_with_both_files(tmp_path):
    write_skills(tmp_path, "late-goods", "late_goods")
    with pytest.raises(ValueError, match=r"0.SKILL.md and .*1.SKILL.md both give the tool skill_late_goods"):
        load(tmp_path)


def test_a_missing_or_empty_folder_is_refused(tmp_path):
    with pytest.raises(ValueError, match=r"not found: .*skils"):
        load(tmp_path / "skils")
    write(tmp_path, {"SKILL.md": SKILL, ".old/SKILL.md": SKILL})
    with pytest.raises(ValueError, match="has no skill; put each into a folder of its own"):
        load(tmp_path)


def test_a_folder_without_a_skill_is_left_out_with_a_warning(tmp_path, caplog):
    write(tmp_path, {"refunds/skill.md": SKILL, "finance/tax/SKILL.md": SKILL, "README.md": "Our skills."})
    assert [*load(tmp_path)] == ["skill_refunds"]
    [warning] = caplog.messages
    assert warning.startswith(f"{tmp_path / 'finance'} is left out: it has no SKILL.md")


def test_more_than_64_skills_need_only(tmp_path):
    names = [f"s{number}" for number in range(65)]
    write_skills(tmp_path, *names)
    with pytest.raises(ValueError, match="choose at most 64 with `only`"):
        load(tmp_path)
    assert len(load(tmp_path, only=names[1:])) == 64
    assert [*load(tmp_path, only=["s7", "s7"])] == ["skill_s7"]


def test_a_wrong_only_is_refused(tmp_path):
    write_skills(tmp_path, "refunds", "staff")
    with pytest.raises(ValueError, match=r"are refunds, staff\. Did you mean 'refunds'"):
        load(tmp_path, only=["skill_refunds"])
    with pytest.raises(ValueError, match="`only` is empty"):
        load(tmp_path, only=[])
    with pytest.raises(TypeError, match="must be a list"):
        skill_tools(tmp_path, only="refunds")


def test_texts_images_and_pdfs_are_read_once_at_the_start(tmp_path):
    stored_by_macos = unicodedata.normalize("NFD", "docs/gebühren.md")
    files = {stored_by_macos: "5 €\r\n".encode("utf-8-sig"), "Box.PNG": PNG, "form.pdf": b"%PDF-1.4", "run.py": "1 / 0"}
    write(tmp_path / "refunds", {"SKILL.md": SKILL, **files})
    tool = load(tmp_path)["skill_refunds"]
    write(tmp_path / "refunds", {"SKILL.md": "edited", "run.py": "edited"})

    assert listed_files(tool) == ["Box.PNG", "form.pdf", "run.py", "docs/gebühren.md"]
    assert read(tool, path="./docs/gebühren.md") == read(tool, path="docs\\gebühren.md") == "5 €\n"
    assert [read(tool, path=path) for path in ("Box.PNG", "form.pdf", "run.py")] == [PNG, b"%PDF-1.4", "1 / 0"]
    assert read(tool, path="SKILL.md").startswith("Pay back.")


def test_hidden_binary_and_large_files_and_links_that_leave_are_left_out(tmp_path, caplog):
    skill = tmp_path / "skills" / "refunds"
    write(tmp_path, {"outside/notes.md": "other"})
    write(skill, {"SKILL.md": SKILL, "docs/fees.md": "5", "full.txt": "x" * 512 * 1024})
    write(skill, {".env": "other", ".git/config": "other", "font.ttf": b"\0\1", "large.txt": "x" * (512 * 1024 + 1)})
    left_out_links = {"file": "../../outside/notes.md", "folder": "../../outside", "env": ".env", "loop": "loop"}
    for name, target in (left_out_links | {"fees.md": "docs/fees.md", "help": "docs", "docs/up": ".."}).items():
        (skill / name).symlink_to(target)

    with caplog.at_level(logging.INFO):
        tool = load(skill.parent)["skill_refunds"]

    assert listed_files(tool) == ["fees.md", "full.txt", "docs/fees.md", "help/fees.md"]
    assert {record.args[0].name for record in caplog.records} == {*left_out_links, "font.ttf", "large.txt"}
    for path in (".env", "file", "folder/notes.md", "../../outside/notes.md", str(skill / "fees.md"), "docs"):
        with pytest.raises(ToolParameterError, match="this skill has no file"):
            read(tool, path=path)


def test_a_skill_may_be_a_link_or_a_config_map_of_kubernetes(tmp_path):
    write(tmp_path, {"shared/SKILL.md": SKILL, "skills/staff/..2027_01/SKILL.md": SKILL.replace("refunds", "staff")})
    (tmp_path / "skills/refunds").symlink_to("../shared")
    (tmp_path / "skills/staff/..data").symlink_to("..2027_01")
    (tmp_path / "skills/staff/SKILL.md").symlink_to("..data/SKILL.md")
    assert [*load(tmp_path / "skills")] == ["skill_refunds", "skill_staff"]


def test_a_long_list_of_files_begins_with_the_nearest_and_counts_the_rest(tmp_path):
    write(tmp_path / "refunds", {"SKILL.md": SKILL, "z.md": "z"} | {f"lib/{number}.js": "" for number in range(202)})
    tool = load(tmp_path)["skill_refunds"]
    assert listed_files(tool)[0] == "z.md"
    assert read(tool).endswith("\nand 3 more")


def with_flag(value):
    return SKILL.replace("refunds", f"deploy\ndisable-model-invocation: {value}")


@pytest.mark.parametrize(("value", "is_offered"), [("true", False), ('"True"', False), ("yes", False), ("false", True)])
def test_a_skill_that_disables_model_invocation_is_not_offered(tmp_path, value, is_offered):
    write(tmp_path, {"a/SKILL.md": SKILL, "b/SKILL.md": with_flag(value)})
    expected = ["skill_refunds", "skill_deploy"][: 1 + is_offered]
    assert [*load(tmp_path)] == [tool.name for tool in skill_tools(tmp_path)] == expected


@pytest.mark.parametrize(
    ("value", "only", "error"),
    [("true", ["deploy"], "`only` names 'deploy', but"), ("true", None, "each skill in"), ("ture", None, "or false")],
)
def test_a_disabled_skill_is_refused_where_it_is_wanted_or_its_flag_is_unclear(tmp_path, value, only, error):
    write(tmp_path, {"b/SKILL.md": with_flag(value)})
    with pytest.raises(ValueError, match=error):
        load(tmp_path, only=only)
