"""What the stages of an operator must have in common with those that have saved a state,
so that they can use it.

A `map` or `filter` has no state, and does not decide where state is kept. So these may be added, removed and
changed, whether they are expressions or functions. Limits may change, too. Every other stage must stay as it
is. What a function does cannot be compared.

An actor is not compared by its stages. It describes its state with an `ActorShape`,
and checks a saved one itself.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

from meshfold_core.errors import WiringError

if TYPE_CHECKING:
    from meshfold_core.operators.operator import Installed

__all__ = ("realigned", "shapes_of")

_PLAIN: Final = ("map", "filter")


def shapes_of(installed: Installed, folds: int) -> tuple[str, ...]:
    """Return a text for each part of an operator's state:
    for each stage, and for each of so many functions with a state.

    It is empty for a stage that does not matter.
    """
    return (*_stage_shapes(installed.text), *["a function with a state"] * folds)


@lru_cache(maxsize=1024)
def _stage_shapes(text: str) -> tuple[str, ...]:
    return tuple(_shape(stage["kind"], stage["with"]) for stage in json.loads(text)["stages"])


def _shape(kind: str, settings: dict[str, Any]) -> str:
    if kind == "foreign":
        ways = (function.partition(" ")[0] for function in settings["functions"])
        return " ".join(f"{way} by a function" for way in ways if way not in _PLAIN)
    kept = {name: setting for name, setting in sorted(settings.items()) if _matters(name)}
    return "" if kind in _PLAIN else f"{kind} {json.dumps(kept)}".removesuffix(" {}")


def _matters(setting: str) -> bool:
    """`since` is the time at which a watchdog was installed."""
    return setting != "since" and not setting.endswith("_max")


def realigned(name: str, parts: Sequence[bytes], saved: Sequence[str], present: Sequence[str]) -> list[bytes]:
    """Return the saved parts of a state in the places that they have now.

    :param saved: the shapes that the operator had, and `present` those that it has
    :raises WiringError: if they differ
    """
    before = [shape for shape in saved if shape]
    now = [shape for shape in present if shape]
    if before != now:
        had = ", ".join(shape for shape in before if shape not in now) or "nothing"
        has = ", ".join(shape for shape in now if shape not in before) or "nothing"
        change = "their order or number has changed" if had == has else f"{had} has become {has}"
        raise WiringError(
            f'the saved state of the operator "{name}" is that of other stages: {change}',
            fix="install it as before, or under a new name, with which it begins empty",
            item=name,
        )
    states = (part for part, shape in zip(parts, saved, strict=False) if shape)
    return [next(states, b"") if shape else b"" for shape in present]
