"""`--yes`, which each command needs that loses events or state."""

from __future__ import annotations

from typing import Annotated

import typer

from meshfold_core.errors import ConfigError

__all__ = ("Yes", "confirm")

Yes = Annotated[bool, typer.Option("--yes", help="confirm that events or state are lost")]


def confirm(loss: str, *, yes: bool) -> None:
    """Return if the user has confirmed a loss.

    :raises ConfigError: which says what would be lost
    """
    if not yes:
        raise ConfigError(loss, fix="confirm it with --yes", item="--yes")
