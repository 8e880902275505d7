"""`--help` groups the commands by task, and cuts off no sentence."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from meshfold_ops.cli.app import command_tree, run_command
from meshfold_ops.cli.overview import TASKS


def groups(group: Any, words: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], Any]]:
    yield words, group
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from groups(command, (*words, name))


def test_each_command_belongs_to_one_task() -> None:
    assert sorted(name for names in TASKS.values() for name in names) == sorted(command_tree().commands)


@pytest.mark.parametrize("columns", ["50", "200"])
def test_no_list_of_commands_cuts_off_a_sentence(
    columns: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", columns)
    for words, group in groups(command_tree(), ()):
        assert run_command([*words, "--help"]) == 0
        shown = capsys.readouterr().out
        assert words or all(f"\n{task}:\n" in shown for task in TASKS)
        assert "..." not in shown.replace("[ARGS]...", "")
        for name, command in group.commands.items():
            beginning = command.help.split("\n")[0].split(". ")[0].split(";")[0].removesuffix(".")
            assert command.hidden or "".join(f"{name}{beginning}".split()) in "".join(shown.split())


def test_a_command_is_built_without_most_others() -> None:
    for name, command in command_tree().commands.items():
        built = command_tree(name).commands
        assert built[name].help == command.help
        assert built.keys() == {name} or built.keys() == {"init", "invite", "join"}
