"""Timestamps in the format of `nats-server`.

The format is RFC 3339 in UTC, with nanosecond precision.
"""

import re
from datetime import UTC, datetime

__all__ = ("format_time", "parse_time")


def format_time(time_ns: int) -> str:
    """Return the string for ns since 1970. Zeros at the end of the fraction are left out."""
    seconds, rest = divmod(time_ns, 10**9)
    fraction = f".{rest:09}".rstrip("0").rstrip(".")
    return f"{datetime.fromtimestamp(seconds, UTC).isoformat()[:19]}{fraction}Z"


def parse_time(text: str) -> int:
    """Return ns since 1970.

    :raises ValueError: if the string is not such a time
    """
    match = re.fullmatch(r"([^.Z]+)(?:\.(\d{1,9}))?Z", text)
    if match is None:
        raise ValueError(f"{text!r} is not a time in UTC")
    return int(datetime.fromisoformat(f"{match[1]}Z").timestamp()) * 10**9 + int(
        (match[2] or "").ljust(9, "0")
    )
