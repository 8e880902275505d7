"""Parses human-readable sizes."""

import re
from typing import Final

from meshfold_core.errors import ConfigError

__all__ = ("parse_size",)

_UNITS: Final = {"B": 1, "kB": 10**3, "MB": 10**6, "GB": 10**9, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30}


def parse_size(text: str) -> int:
    """Parse a size such as `2GB`, and return it in bytes.

    :raises ConfigError: if the string is not a valid size
    """
    match = re.fullmatch(r"(\d{1,9}(?:\.\d+)?) ?(\w+)", text)
    if match is None or match[2] not in _UNITS:
        raise ConfigError(
            f"{text!r} is not a size", fix=f"write a number and one of {', '.join(_UNITS)}", item=text
        )
    return int(float(match[1]) * _UNITS[match[2]])
