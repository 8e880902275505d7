"""Durations as users write and read them."""

from __future__ import annotations

import re

from meshfold.core.errors import ConfigError

__all__ = ("duration_text", "parse_duration")

_UNITS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0}
DURATION_S_MAX = 366 * 86_400.0


def parse_duration(text: str, option: str, *, most_s: float = DURATION_S_MAX) -> float:
    """Parse a duration such as `500ms`, `15s`, `2m`, `1h` or `1d`. Return seconds.

    :raises ConfigError: if it is invalid, zero, or longer than `most_s`
    """
    match = re.fullmatch(r"([0-9]{1,9}(?:\.[0-9]{1,6})?)(ms|s|m|h|d)", text)
    seconds = float(match[1]) * _UNITS[match[2]] if match else 0.0
    if not 0 < seconds <= most_s:
        raise ConfigError(
            f"{option} {text!r} is not a duration",
            fix="write a number with ms, s, m, h or d, such as 15s",
            item=option,
        )
    return seconds


def duration_text(ms: int) -> str:
    """Format a duration for people, rounded down."""
    for unit, size in (("days", 86_400_000), ("h", 3_600_000), ("min", 60_000)):
        if ms >= 2 * size:
            return f"{ms // size} {unit}"
    return f"{ms // 1000} s"
