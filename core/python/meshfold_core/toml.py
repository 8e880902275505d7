"""Parses the TOML of gateway files, rules and settings."""

import tomllib
from typing import Any, Final

__all__ = ("TOML_CHARS_MAX", "NotToml", "parse_toml")

TOML_CHARS_MAX: Final = 64 * 1024 * 1024


class NotToml(ValueError):
    """A document is not valid, or exceeds a limit. `line` is 1 if the fault has no line."""

    def __init__(self, what: str, line: int = 1) -> None:
        super().__init__(what)
        self.line = line


def parse_toml(text: str) -> dict[str, Any]:
    """Parse a document. Raises `NotToml`."""
    if len(text) > TOML_CHARS_MAX:
        raise NotToml(f"it has more than {TOML_CHARS_MAX} characters")
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise NotToml(str(error), min(error.lineno, text.rstrip().count("\n") + 1)) from None
    except RecursionError:
        raise NotToml("a key or a value is nested too deeply") from None
    except ValueError as error:
        # Python limits the digits of an integer.
        raise NotToml(str(error)) from None
