"""Parses `--to`, the event time to which a consumer seeks."""

from __future__ import annotations

from datetime import UTC, datetime

from meshfold_core.errors import ConfigError

__all__ = ("time_ns",)


def time_ns(text: str) -> int:
    """Return a time in ns since 1970.

    :raises ConfigError: if `text` is not a date or a timestamp with a time zone, or is in the future
    """
    try:
        time = datetime.fromisoformat(f"{text}T00:00Z" if len(text) == len("2030-01-31") else text)
    except ValueError:
        time = None
    if time is None or time.tzinfo is None or not 0 <= time.timestamp() < 2**33:
        raise ConfigError(f"--to {text!r} is not a time", fix="write it as 2030-01-31T08:00Z", item="--to")
    if time > datetime.now(UTC):
        raise ConfigError(f"--to {text} is in the future", fix="check its time zone", item="--to")
    return round(time.timestamp() * 10**6) * 1000
