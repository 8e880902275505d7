"""The `--yes` option, which every command that can lose events or state requires."""

from typing import Annotated

import typer

from meshfold_core.errors import ConfigError

__all__ = ("Yes", "confirm")

Yes = Annotated[bool, typer.Option("--yes", description="confirm the loss of events or state")]


def confirm(loss: str, *, yes: bool) -> None:
    """Require that the user has confirmed the data loss that `loss` describes.

    :raises ConfigError: without `yes`; the message is `loss`
    """
    if not yes:
        raise ConfigError(loss, fix="confirm it with --yes", item="--yes")
