"""Parses the options that take a position."""

from __future__ import annotations

import time
from collections.abc import Sequence

from meshfold_core.durations import text_ns
from meshfold_core.errors import ConfigError, WiringError
from meshfold_core.model.position import ParsedPosition, PositionKind, parse_position

__all__ = ("position_option",)


def position_option(text: str, kinds: Sequence[PositionKind], option: str) -> ParsedPosition:
    """Return a position. On the command line, an event time can also be written as an age, such as `2h`.

    :raises ConfigError: if it is not a position of one of these kinds
    """
    age_ns = text_ns(text)
    try:
        return parse_position(text if age_ns is None else time.time_ns() - age_ns, kinds, option)
    except WiringError as error:
        raise ConfigError(error.what, fix=f"{error.fix}, or 2h for two hours ago", item=option) from None
