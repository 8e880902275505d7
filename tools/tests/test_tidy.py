"""The repository follows its own rules, and each check finds a violation."""

from pathlib import Path

import pytest

from tools import tidy


@pytest.mark.slow
@pytest.mark.parametrize("check", tidy.CHECKS, ids=lambda check: check.__name__)
def test_repository_holds(check: tidy.Check) -> None:
    problems = list(check(tidy.ROOT, tidy.files()))
    assert not problems, "\n" + "\n".join(problems)


def complaints(check: tidy.Check, root: Path, name: str, content: str) -> list[str]:
    path = root / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content, encoding="utf-8")
    return list(check(root, [Path(name)]))


def test_long_file_is_found(tmp_path: Path) -> None:
    assert not complaints(tidy.file_sizes, tmp_path, "a.rs", "\n" * tidy.FILE_LINES_MAX)
    assert complaints(tidy.file_sizes, tmp_path, "a.rs", "\n" * (tidy.FILE_LINES_MAX + 1))


def test_a_task_without_an_owner_is_found(tmp_path: Path) -> None:
    bare = "self._scope.loop.create_task(work())\n"
    assert complaints(tidy.owned_tasks, tmp_path, "mesh/python/meshfold_mesh/live/a.py", bare)
    assert complaints(tidy.owned_tasks, tmp_path, "ops/python/meshfold_ops/a.py", bare)
    assert not complaints(tidy.owned_tasks, tmp_path, "mesh/tests/test_a.py", bare)
    assert not complaints(tidy.owned_tasks, tmp_path, tidy.REPLY, bare)


@pytest.mark.parametrize(
    "code", ["at >> 16", "now_ms << 16", "at >>= 16", "batch.hlc & 0xFFFF", "clock.stamp() // 65536"]
)
def test_a_stamp_that_is_converted_by_hand_is_found(tmp_path: Path, code: str) -> None:
    module = "mesh/python/meshfold_mesh/a.py"
    assert complaints(tidy.stamp_layout, tmp_path, module, code)
    assert not complaints(tidy.stamp_layout, tmp_path, tidy.STAMPS, code)
    assert not complaints(tidy.stamp_layout, tmp_path, module, "1 << 16, stamp + 1, stamp_ms(hlc) // 1000")


@pytest.mark.parametrize(
    ("module", "code"),
    [("durable/a.py", "name[8:]"), ("consumers/a.py", "other[:16]"), ("voter/a.py", "run.source[8:16]")],
)
def test_a_key_that_is_sliced_by_hand_is_found(tmp_path: Path, module: str, code: str) -> None:
    module = f"mesh/python/meshfold_mesh/{module}"
    assert complaints(tidy.key_layout, tmp_path, module, code)
    assert not complaints(tidy.key_layout, tmp_path, tidy.PRODUCER_KEYS, code)
    assert not complaints(tidy.key_layout, tmp_path, module, "sha256(name).digest()[:8], sources[1:]")


def test_names_that_say_nothing_and_classes_of_the_same_name_are_found(tmp_path: Path) -> None:
    module = "mesh/python/meshfold_mesh/a.py"
    assert complaints(tidy.variable_names, tmp_path, module, "def f():\n    return [one for one in table]\n")
    assert not complaints(tidy.variable_names, tmp_path, module, "class Row:\n    found: bool\n")
    other = Path("mesh/python/meshfold_mesh/b.py")
    (tmp_path / other).write_text("class Row: ...\n")
    assert list(tidy.class_names(tmp_path, [Path(module), other]))


def test_unrelated_variables_in_one_assignment_are_found(tmp_path: Path) -> None:
    assert complaints(tidy.assignments, tmp_path, "a.py", "low, high = 0, 9\n")
    assert not complaints(tidy.assignments, tmp_path, "a.py", "low, high = high, low\n")
    assert not complaints(tidy.assignments, tmp_path, "a.py", "low, high = bounds()\n")


def test_a_module_without_exports_is_found(tmp_path: Path) -> None:
    name = "core/python/meshfold_core/thing.py"
    assert complaints(tidy.exports, tmp_path, name, "f = 1\n")
    assert not complaints(tidy.exports, tmp_path, name, "__all__ = ('f',)\nf = 1\n")


@pytest.mark.parametrize("word", tidy.MARKERS)
def test_banned_words_are_found(tmp_path: Path, word: str) -> None:
    assert complaints(tidy.words, tmp_path, "a.md", f"see {word}\n")
    assert not complaints(tidy.words, tmp_path, "a.md", "seen nothing\n")


@pytest.mark.parametrize(
    "source", ["@{}\nasync def test_a(): ...\n", "pytestmark = {}\n", "pytestmark = [other, {}]\n"]
)
def test_a_test_that_ci_never_runs_needs_a_reason(tmp_path: Path, source: str) -> None:
    name = "mesh/tests/test_a.py"
    assert complaints(tidy.soak_tests, tmp_path, name, source.format("pytest.mark.soak"))
    assert not complaints(tidy.soak_tests, tmp_path, name, source.format("pytest.mark.soak('a year')"))


@pytest.mark.parametrize("call", ["time.sleep(0.1)", "await asyncio.sleep(1)", "sleep(2)"])
def test_sleeping_tests_are_found(tmp_path: Path, call: str) -> None:
    source = f"async def test_a():\n    {call}\n"
    assert complaints(tidy.sleeps, tmp_path, "core/tests/test_a.py", source)
    assert not complaints(tidy.sleeps, tmp_path, "core/python/meshfold_core/a.py", source)
    assert not complaints(
        tidy.sleeps, tmp_path, "core/tests/test_a.py", "async def test_a():\n    await sleep(0)\n"
    )


@pytest.mark.parametrize("raised", ["NotImplementedError", 'NotImplementedError("later")'])
def test_methods_that_should_be_abstract_are_found(tmp_path: Path, raised: str) -> None:
    assert complaints(
        tidy.abstract, tmp_path, "a.py", f"class A:\n    def f(self):\n        raise {raised}\n"
    )
    assert not complaints(tidy.abstract, tmp_path, "a.py", "def f():\n    raise ValueError\n")


def test_a_tool_that_nobody_names_is_found(tmp_path: Path) -> None:
    assert complaints(tidy.tools_named, tmp_path, "tools/a.py", "")
    (tmp_path / "tools/README.md").write_text("| `a.py` | does |\n")
    assert not complaints(tidy.tools_named, tmp_path, "tools/a.py", "")


def test_a_crowded_top_folder_is_found(tmp_path: Path) -> None:
    full = [Path(f"folder-{number}/{name}") for number in range(tidy.TOP_ENTRIES_MAX) for name in "ab"]
    assert not list(tidy.top_folder(tmp_path, [*full, Path(".hidden")]))
    assert list(tidy.top_folder(tmp_path, [*full, Path("file")]))


def test_missing_files_are_found(tmp_path: Path) -> None:
    assert len(list(tidy.typed(tmp_path, []))) == len(tidy.PACKAGES) + 1
    assert len(list(tidy.readmes(tmp_path, []))) == len(tidy.WITH_README) + 1
