"""Type-checked access to the values of a `rules.toml`. Every error names its line."""

import contextlib
import difflib
from collections.abc import Collection, Generator
from datetime import date
from typing import Any, Final, cast

from meshfold_core.errors import ConfigError, WiringError
from meshfold_mesh.rules.lines import Place, line_of

__all__ = ("Document", "choices")


_KINDS: Final[dict[type, str]] = {
    dict: "a table",
    list: 'a list, such as ["a", "b"]',
    str: "a string in quotes",
    bool: "true or false",
    date: "a date without quotes, such as 2027-03-01",
}


class Document:
    """The text of a rules file, and the file's name."""

    def __init__(self, text: str, source: str) -> None:
        self._text = text
        self._source = source

    def error(self, place: Place, what: str, fix: str = "") -> ConfigError:
        """Return an error that names the line where `place` is defined."""
        return ConfigError(f"{self._source}:{line_of(self._text, place)}: {what}", fix=fix, item=self._source)

    @contextlib.contextmanager
    def at(self, place: Place) -> Generator[None]:
        """Add the line of `place` to any error that the block raises."""
        try:
            yield
        except (ConfigError, WiringError) as error:
            raise self.error(place, error.what, error.fix) from None

    def typed[T](self, place: Place, value: object, kind: type[T]) -> T:
        """Return `value`, after checking that it has the type `kind`."""
        if not isinstance(value, kind):
            name = next(step for step in reversed(place) if isinstance(step, str))
            subject = name if isinstance(place[-1], str) else f"each item of {name}"
            raise self.error(place, f"{subject} must be {_KINDS[kind]}")
        return value

    def table(self, place: Place, value: object, keys: Collection[str] | None = None) -> dict[str, Any]:
        """Return `value`, after checking that it is a table and, if `keys` are given, has no other keys."""
        table = cast("dict[str, Any]", self.typed(place, value, dict))
        for key in table:
            if keys is not None and key not in keys:
                raise self.error((*place, key), f"{key!r} is not known here", choices(key, keys))
        return table

    def items(self, place: Place, value: object) -> list[tuple[Place, object]]:
        """Check that `value` is a list, and return its items with their places."""
        items = cast("list[object]", self.typed(place, value, list))
        return [((*place, index), item) for index, item in enumerate(items)]


def choices(wrong: str, known: Collection[str]) -> str:
    """Return advice that suggests the closest known name, or lists all of them."""
    close = difflib.get_close_matches(wrong, known, n=1)
    if close:
        return f"did you mean {close[0]}?"
    return f"use one of {', '.join(known)}" if known else "define it under [roles]"
