"""The origins that the results of a pipeline are waiting for, and how commands describe them."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Annotated, Final

import msgspec

from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.field_types import Name
from meshfold_mesh.protocol.problem import Problem, ProblemKind

__all__ = (
    "NO_PRODUCER",
    "ORIGINS_NAMED_MAX",
    "ORIGINS_SHOWN_MAX",
    "SINCE_MS_MAX",
    "DeclaredOrigin",
    "WaitingOrigin",
    "waiting_problem",
)

#: The maximum origins that a task reports, and that a warning names.
ORIGINS_SHOWN_MAX: Final = 16
ORIGINS_NAMED_MAX: Final = 5
#: `WaitingOrigin.producer` for the second input of a left join, until that has an origin.
NO_PRODUCER: Final = "a first event"
#: The suggested `max_age` is twice the observed age plus this.
AGE_MARGIN_S: Final = 5
#: The start of the year 9000, which every platform can format.
SINCE_MS_MAX: Final = 221_845_392_000_000


class WaitingOrigin(Record, frozen=True):
    """An origin whose watermark has kept results from becoming final for longer than `idle`."""

    #: the node that has written the input. If that is no member, the consumer or else the producer id in hex
    producer: Name
    #: the input on which its events arrive
    route: Name
    #: set if each key of the producer is an origin
    key: Name | None
    #: the minute of storage in which its watermark last advanced, as Unix time in milliseconds
    since_ms: Annotated[int, msgspec.Meta(ge=0, le=SINCE_MS_MAX)]
    #: if its producer is running, and a `max_age` would end the wait: the age of its recent events
    age_ms: Annotated[int, msgspec.Meta(ge=0, le=SINCE_MS_MAX)] | None = None
    #: the producer at the start of the chain, if `producer` reports another one. Nothing verifies that
    reported_cause: Name | None = None

    @property
    def text(self) -> str:
        """A phrase such as `truck-2 on truck-2/engine/fuel since 2030-01-01 00:03 UTC`."""
        key = "" if self.key is None else f"the key {self.key!r} of "
        since = datetime.fromtimestamp(self.since_ms // 1000, UTC)
        cause = (
            ""
            if self.reported_cause is None
            else f" (which reports that it is waiting for {self.reported_cause})"
        )
        return f"{key}{self.producer} on {self.route} since {since:%Y-%m-%d %H:%M} UTC{cause}"


class DeclaredOrigin(WaitingOrigin, frozen=True):
    """One whose writer has only declared its route. Other nodes receive it as a `WaitingOrigin`."""

    @property
    def text(self) -> str:
        """See `WaitingOrigin.text`."""
        return f"the first event of {super().text}"


def waiting_problem(node: str, consumer: str | None, origins: Sequence[WaitingOrigin]) -> Problem:
    """Return the warning about some origins.

    :param consumer: None for the operators in the node's own graph
    """
    whose = "its operators" if consumer is None else f"the consumer {consumer}"
    text = f"{node}: results of {whose} are waiting for "
    text += ", ".join(origin.text for origin in origins[:ORIGINS_NAMED_MAX])
    text += " and others" if len(origins) > ORIGINS_NAMED_MAX else ""
    fix = (
        "if the producer is offline, wait: its events still count for eight days, or for its `offline_max`."
        " If it is publishing, correct its clock. If it is gone for good, run "
    )
    sites = sorted({origin.route.partition("@")[2] for origin in origins[:ORIGINS_NAMED_MAX]})
    fix += " or ".join(
        f"`meshfold node retire NAME` at {site}, or `meshfold link rm {site}` if that whole site is lost"
        if site
        else "`meshfold node retire NAME`"
        for site in sites
    )
    if any(origin.reported_cause is not None for origin in origins[:ORIGINS_NAMED_MAX]):
        fix += ". A producer's report is not verified, so check a node that it names before you retire that"
    if idle := [origin for origin in origins if origin.age_ms is not None]:
        age_ms = max(origin.age_ms or 0 for origin in idle if origin.route == idle[0].route)
        limit_s = 2 * age_ms // 1000 + AGE_MARGIN_S
        advice = (
            f"{idle[0].producer} is running, and its recent readings were up to {age_ms / 1000:.1f} s old"
            f" when it published them. If none is ever older than {limit_s} s, declare"
            f' max_age="{limit_s}s" for {idle[0].route} or its source'
        )
        fix = advice if len(idle) == len(origins) else f"{advice}. For the others: {fix}"
    if declared := sum(isinstance(origin, DeclaredOrigin) for origin in origins):
        advice = (
            "results wait for a first event for one minute, and while its node is offline within its"
            " `offline_max`. If that node is gone for good, run `meshfold node retire NAME` at its site"
        )
        fix = advice if declared == len(origins) else f"{advice}. For the others: {fix}"
    if any(origin.producer == NO_PRODUCER for origin in origins):
        advice = "publish an event on that input; without one, results wait for eight days"
        fix = advice if len(origins) == 1 else f"{advice}. For the others: {fix}"
    return Problem(ProblemKind.NODE, node, f"{consumer or ''} waiting", text, fix, "warning")
