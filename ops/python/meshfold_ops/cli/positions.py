"""Parses the options that take a position."""

from collections.abc import Sequence

from meshfold_core.errors import ConfigError, WiringError
from meshfold_core.model.position import ParsedPosition, PositionKind, parse_position

__all__ = ("position_option",)


def position_option(text: str, kinds: Sequence[PositionKind], option: str) -> ParsedPosition:
    """Return a position.

    :raises ConfigError: if it is not a position of one of these kinds
    """
    try:
        return parse_position(text, kinds, option)
    except WiringError as error:
        raise ConfigError(error.what, fix=error.fix, item=option) from None
