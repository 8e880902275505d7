"""The rules that decide whether a changed pipeline can resume from saved state.

A `map` or `filter` is stateless and does not affect where state is kept, so these stages may be added,
removed or changed, whether they are expressions or functions. Limits may change too. Every other stage must
stay the same. The behaviour of a function cannot be compared.

Actors are not compared by their stages. An actor describes its state with an `ActorShape` and checks saved
state itself.
"""

import json
from collections.abc import Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from meshfold_core.errors import WiringError
from meshfold_core.operators.stage import traits_of

if TYPE_CHECKING:
    from meshfold_core.operators.layers import Piece
    from meshfold_core.operators.operator import Installed

__all__ = ("is_significant", "realigned", "shapes_of")


def shapes_of(installed: Installed, folds: int) -> tuple[str, ...]:
    """Return a signature for each stage and each of the `folds` stateful functions.

    The signature is empty for a stage that does not affect the state.
    """
    return (*_stage_shapes(installed.text), *["a function with a state"] * folds)


@lru_cache(maxsize=1024)
def _stage_shapes(text: str) -> tuple[str, ...]:
    return tuple(_shape(stage["kind"], stage["with"]) for stage in json.loads(text)["stages"])


def _shape(kind: str, settings: dict[str, Any]) -> str:
    if kind == "foreign":
        ways = (function.partition(" ")[0] for function in settings["functions"])
        return " ".join(f"{way} by a function" for way in ways if way not in ("map", "filter"))
    kept = {name: setting for name, setting in sorted(settings.items()) if is_significant(name)}
    if kind in ("with_time", "sort"):
        # The timers and the expiry belong to the function.
        kept = {"clock": {name: setting for name, setting in kept["clock"].items() if name != "early"}}
    traits = traits_of(kind, settings)
    return "" if traits and traits.is_plain else f"{kind} {json.dumps(kept)}".removesuffix(" {}")


def is_significant(setting: str) -> bool:
    """Return whether a change of a setting is a change of its stage.

    `since` is the time at which a watchdog was installed. `filters` adds a state that may be absent.
    """
    return setting not in ("since", "filters", "update_every") and not setting.endswith("_max")


def realigned(
    name: str, parts: Sequence[list[Piece]], saved: Sequence[str], present: Sequence[str]
) -> list[list[Piece]]:
    """Return the saved parts of a state in the places that they have now.

    :param saved: the shapes that the operator had, and `present` those that it has
    :raises WiringError: if they differ
    """
    before = [shape for shape in saved if shape]
    now = [shape for shape in present if shape]
    if before != now:
        change = _describe_change(before, now)
        raise WiringError(
            f'the saved state of the operator "{name}" was saved by different stages: {change}',
            fix="restore the previous definition, or use a new name to start with empty state",
            item=name,
        )
    states = (part for part, shape in zip(parts, saved, strict=False) if shape)
    return [next(states, []) if shape else [] for shape in present]


def _describe_change(before: Sequence[str], now: Sequence[str]) -> str:
    """Describe how two lists of shapes differ. The settings are in the engine's JSON, so only name them."""
    if sorted(before) == sorted(now):
        return "their order has changed"
    old, new = ([_parse(shape) for shape in shapes] for shapes in (before, now))
    old_kinds, new_kinds = (", ".join(kind for kind, _ in stages) or "none" for stages in (old, new))
    if old_kinds != new_kinds:
        return f"the stages were {old_kinds}, and are now {new_kinds}"
    return "; ".join(
        f"`{setting}` of {kind} has changed"
        for (kind, saved), (_, present) in zip(old, new, strict=True)
        for setting in sorted({*saved, *present})
        if saved.get(setting) != present.get(setting)
    )


def _parse(shape: str) -> tuple[str, dict[str, Any]]:
    """Return the kind of a stage and its settings, including those of its clock, such as `grace`."""
    kind, brace, rest = shape.partition(" {")
    settings: dict[str, Any] = json.loads("{" + rest) if brace else {}
    if isinstance(settings.get("clock"), dict):
        settings |= settings.pop("clock")
    return kind, settings
