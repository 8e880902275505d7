"""Errors for names that do not exist, but that a user of an earlier release or of another library may try."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NoReturn, TypeVar

__all__ = ("explain_guesses",)

C = TypeVar("C", bound=type)


def explain_guesses(advice: Mapping[str, str]) -> Callable[[C], C]:
    """Decorate a class, so that the `AttributeError` for some names says what to write instead.

    Type checkers, `hasattr` and `dir` still see no such attribute.

    :param advice: by name, such as `{"subscribe": "use `on` or `stream`"}`
    """

    def explain(self: object, name: str) -> NoReturn:
        text = f"{type(self).__name__!r} object has no attribute {name!r}"
        if name in advice:
            raise AttributeError(f"{text}: {advice[name]}", name=name)
        # With the object, Python suggests a similar name.
        raise AttributeError(text, name=name, obj=self)

    def decorate(cls: C) -> C:
        setattr(cls, "__getattr__", explain)  # noqa: B010 - type checkers must not see it
        return cls

    return decorate
