"""The option types of the joins of `Pipeline`, and their settings for the engine."""

from typing import TYPE_CHECKING, Any, TypedDict

from meshfold_core.durations import Duration, EventDuration, event_ns
from meshfold_core.errors import WiringError
from meshfold_core.model.arguments import reject_unused
from meshfold_core.operators.expressions import Expr

if TYPE_CHECKING:
    from meshfold_core.model.route import Route

__all__ = ("IntervalOptions", "LatestOptions", "LookupOptions", "interval_bounds", "key_settings")


class LatestOptions(TypedDict, total=False):
    """The arguments of a join that do not change the type of its results."""

    key_by: tuple[Expr, ...] | bool
    keys_max: int | None
    expire: EventDuration | None


class LookupOptions(LatestOptions, total=False):
    wait: Duration | None
    versioned: bool
    versions_max: int


class IntervalOptions(TypedDict, total=False):
    before: EventDuration | None
    after: EventDuration | None
    key_by: tuple[Expr, Expr] | None
    unsafe_cross: bool
    watermark: Route[Any] | None
    out_of_orderness: EventDuration
    grace: EventDuration
    ahead_max: EventDuration | None
    idle: Duration | None
    late: tuple[Route[Any], Route[Any]] | None
    items_max: int


def key_settings(key_by: tuple[Expr, ...] | bool, keys_max: int | None) -> dict[str, Any]:
    """Return the settings for the keys of a join with latest values."""
    reject_unused("a join without keys", "key_by=True", keys_max=key_by is False and keys_max is not None)
    if isinstance(key_by, bool):
        return {"keyed": key_by, "keys_max": keys_max}
    return {"by": [expr.form for expr in key_by], "keys_max": keys_max}


def interval_bounds(
    within: EventDuration | None, before: EventDuration | None, after: EventDuration | None
) -> dict[str, int]:
    """Return how much earlier and how much later the right value may be, in ns."""
    if (within is None) == (before is None and after is None):
        raise WiringError(
            "an interval join needs one interval",
            fix="pass either within=, or before= and/or after=",
            item="within",
        )
    if within is not None:
        return dict.fromkeys(("before", "after"), event_ns(within, "within"))
    sides = {"before": before, "after": after}
    return {name: 0 if side is None else event_ns(side, name) for name, side in sides.items()}
