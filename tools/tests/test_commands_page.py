"""The manual page of the commands is up to date."""

import typer

from meshfold_ops.cli.app import build_app
from tools import commands


def test_the_page_is_what_the_help_of_the_commands_says() -> None:
    assert commands.PAGE.read_text() == commands.page(), "outdated: run python -m tools.commands"


def test_every_command_and_option_stands_on_the_page() -> None:
    text = commands.PAGE.read_text()
    for words, command in commands.commands(typer.main.get_command(build_app())):
        section = text.split(f"\n## {words}\n")[1].partition("\n## ")[0]
        for parameter in command.params:
            if parameter.param_type_name == "option":
                assert f"`{parameter.opts[0]}" in section, f"{words} {parameter.opts[0]}"
