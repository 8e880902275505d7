"""Errors for names that do not exist, but that a user of another library may try."""

import functools
from collections.abc import Callable, Mapping
from typing import Any, Final, NoReturn, cast

__all__ = (
    "KEYS_OF_JOINS",
    "KEYS_OF_WINDOWS",
    "explain_guesses",
    "explain_keywords",
    "explain_missing",
)


KEYS_OF_JOINS: Final[dict[str, str]] = dict.fromkeys(("on", "key"), "use `key_by`")
KEYS_OF_WINDOWS: Final[dict[str, str]] = dict.fromkeys(
    ("key_by", "key"), "call `key_by` in front of the window"
)


def explain_guesses[C: type](advice: Mapping[str, str]) -> Callable[[C], C]:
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


def explain_keywords[F: Callable[..., Any]](advice: Mapping[str, str]) -> Callable[[F], F]:
    """Decorate a function, so that the `TypeError` for some keyword arguments says what to write instead.

    Its signature does not change.
    """

    def decorate(function: F) -> F:
        @functools.wraps(function)
        def checked(*arguments: Any, **keywords: Any) -> Any:
            for name in keywords:
                if name in advice:
                    raise TypeError(f"{function.__name__}() has no parameter {name!r}: {advice[name]}")
            return function(*arguments, **keywords)

        return cast("F", checked)

    return decorate


def explain_missing[F: Callable[..., Any]](name: str, position: int, advice: str) -> Callable[[F], F]:
    """Decorate a function, so that the `TypeError` for a missing argument says what to write instead.

    :param position: the index of the parameter `name`, counting `self`
    """

    def decorate(function: F) -> F:
        @functools.wraps(function)
        def checked(*arguments: Any, **keywords: Any) -> Any:
            if len(arguments) <= position and name not in keywords:
                raise TypeError(f"{function.__qualname__}() is missing the argument {name!r}: {advice}")
            return function(*arguments, **keywords)

        return cast("F", checked)

    return decorate
