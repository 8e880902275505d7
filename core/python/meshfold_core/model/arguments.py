"""Shared argument validation."""

from collections.abc import Collection, Iterable

from meshfold_core.errors import TooLarge, WiringError

__all__ = ("check_capacity", "check_choice", "check_size", "choices_text", "reject_unused", "suggestion")


def suggestion(name: object, known: Iterable[str]) -> str:
    """Return a hint for an unknown name: the closest known name, or else a list of known names."""
    import difflib

    names = list(dict.fromkeys(known))
    near = difflib.get_close_matches(str(name), names, n=1)
    return f"did you mean {near[0]}?" if near else f"use one of {', '.join(names[:10])}"


def choices_text(name: object, choices: Collection[str]) -> str:
    """Return a hint that lists all choices, preceded by the closest match if there is one."""
    listed = f"use one of {', '.join(choices)}"
    nearest = suggestion(name, map(str, choices))
    return f"{nearest} Otherwise {listed}" if nearest.endswith("?") else listed


def check_choice(name: str, value: object, choices: Collection[str]) -> None:
    """Raise WiringError unless `value`, the argument called `name`, is one of `choices`."""
    if value not in choices:
        raise WiringError(f"unknown {name} {value!r:.80}", fix=choices_text(value, choices), item=name)


def reject_unused(what: str, needs: str, /, **is_given: bool) -> None:
    """Raise `WiringError` for the first argument that is given, because `what` would ignore it.

    :param needs: what these arguments have an effect with
    """
    for name, given in is_given.items():
        if given:
            raise WiringError(f"{what} does not use `{name}`", fix=f"remove it, or use {needs}", item=name)


def check_capacity(capacity: int, of: str = "queue") -> int:
    """Return `capacity`. Raises WiringError unless it is a number of at least 1."""
    if isinstance(capacity, bool) or capacity < 1:
        raise WiringError(
            f"a {of} cannot have a capacity of {capacity}", fix="use at least 1", item="capacity"
        )
    return capacity


def check_size(what: str, size: int, limit: int, fix: str, item: str = "") -> None:
    """Raise `TooLarge` if `size` exceeds `limit`. `what` names the item in the message."""
    if size > limit:
        text = f"{what} has {size} bytes, above the limit of {limit}"
        raise TooLarge(text, fix=fix, item=item, size_bytes=size, limit_bytes=limit)
