"""`--help` fits on one screen and cuts off no sentence, and a wrong guess names the right command."""

import subprocess
import sys

import pytest

from meshfold_ops.cli.app import PARTS, command_tree, run_command
from meshfold_ops.cli.overview import SUMMARIES


def test_the_help_has_one_line_for_each_command(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert run_command(["-h"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines[lines.index("Commands:") + 1 :]] == list(SUMMARIES)
    assert SUMMARIES.keys() == command_tree().commands.keys()
    assert len(lines) <= 32


@pytest.mark.parametrize("columns", ["50", "200"])
def test_no_list_of_commands_cuts_off_a_sentence(
    columns: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", columns)
    for word, group in command_tree().commands.items():
        assert run_command([word, "-h"]) == 0
        shown = capsys.readouterr().out
        for name, command in getattr(group, "commands", {}).items():
            beginning = command.help.split("\n")[0].split(". ")[0].split(";")[0].removesuffix(".")
            assert command.hidden or "".join(f"{name}{beginning}".split()) in "".join(shown.split())


def test_a_command_is_built_without_the_others() -> None:
    for name, command in command_tree().commands.items():
        built = command_tree(name).commands
        assert built[name].help == command.help
        assert built.keys() == {name}


@pytest.mark.parametrize(
    ("guess", "advice"),
    [
        ("apply rules.toml", "`meshfold rules apply`"),
        ("route tail", "`meshfold route watch`"),
        ("backup copy", "`meshfold store backup` or `meshfold voter backup`"),
        ("route list", "`meshfold route ls`"),
        ("consumer status totals", "`meshfold consumer show`"),
        ("status totals", "`meshfold consumer show`"),
        ("lineage abc", "`meshfold why`"),
        ("why --route a/b/c --key north", "`meshfold route latest`"),
        ("status --flow --expiry", "cannot be combined"),
        ("why --effects --route a/b/c", "the id of one event"),
    ],
)
def test_a_wrong_guess_names_the_right_way(
    guess: str, advice: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_command(guess.split()) == 2
    assert advice in capsys.readouterr().err


def modules_of(word: str) -> set[str]:
    code = f"import sys, meshfold_ops.cli.app as app; app.command_tree({word!r}); print(*sys.modules)"
    return set(subprocess.check_output([sys.executable, "-c", code], text=True).split())


def test_the_command_tree_does_not_import_a_node() -> None:
    """That would take most of the time of `--help` and of each completion."""
    assert "meshfold_mesh.node" not in modules_of("")


def test_the_help_imports_no_command_and_a_command_no_other() -> None:
    commands = {f"meshfold_ops.cli.{parts.partition(':')[0]}" for parts in PARTS.values()}
    assert modules_of("--help") & commands == {"meshfold_ops.cli.completion"}
    assert modules_of("token") & commands == {"meshfold_ops.cli.completion", "meshfold_ops.cli.tokens"}
