"""Parses and formats human-readable durations."""

from meshfold_core.durations import text_ns
from meshfold_core.errors import ConfigError

__all__ = ("duration_text", "parse_duration")

DURATION_S_MAX = 366 * 86_400.0


def parse_duration(text: str, option: str, *, most_s: float = DURATION_S_MAX) -> float:
    """Parse a duration such as `500ms`, `15s`, `2m`, `1h` or `1d`. Return seconds.

    :raises ConfigError: if it is invalid, zero, or longer than `most_s`
    """
    seconds = (text_ns(text) or 0) / 1e9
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
