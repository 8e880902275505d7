"""The origins that the results of a pipeline are waiting for, and how commands describe them."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Annotated, Final

import msgspec

from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.field_types import Name
from meshfold_mesh.protocol.problem import Problem, ProblemKind
from meshfold_native import split_key

__all__ = (
    "NO_PRODUCER",
    "ORIGINS_NAMED_MAX",
    "ORIGINS_SHOWN_MAX",
    "SINCE_MS_MAX",
    "WAITING",
    "WAITING_UPSTREAM",
    "DeclaredOrigin",
    "UnrelatedOrigin",
    "WaitingOrigin",
    "waiting_problem",
)

#: The maximum origins that a task reports, and that a warning names.
ORIGINS_SHOWN_MAX: Final = 16
ORIGINS_NAMED_MAX: Final = 5
#: `WaitingOrigin.producer` for the second input of a left join, until that has an origin.
NO_PRODUCER: Final = "a first event"
#: The end of the subject of a warning. With the second, every origin is a consumer that waits itself.
WAITING: Final = "waiting"
WAITING_UPSTREAM: Final = "waiting upstream"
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
        device, own = split_key(self.key)
        key = "" if own is None else f"the key {own!r} of "
        key += "" if device in (None, self.producer) else f"the device {device} of "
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


class UnrelatedOrigin(WaitingOrigin, frozen=True):
    """One that holds back keys which it has never written. Other nodes receive it as a `WaitingOrigin`."""


def waiting_problem(node: str, consumer: str | None, origins: Sequence[WaitingOrigin]) -> Problem:
    """Return the warning about some origins. Its advice is for the first one.

    :param consumer: None for the operators in the node's own graph
    """
    whose = "its operators" if consumer is None else f"the consumer {consumer}"
    others = dict.fromkeys(origin.producer for origin in origins[1:ORIGINS_NAMED_MAX])
    others.pop(origins[0].producer, None)
    text = f"{node}: results of {whose} are waiting for {origins[0].text}"
    text += f", and for {', '.join(others)}" if others else ""
    text += " and others" if len(origins) > ORIGINS_NAMED_MAX else ""
    what = WAITING_UPSTREAM if all(origin.reported_cause for origin in origins) else WAITING
    advice = _advice(origins)
    if any(isinstance(origin, UnrelatedOrigin) for origin in origins):
        advice += (
            ". Keys that it has never written wait for it, too. To let each key wait only for its own"
            ' devices, give `key_by` the option waits_for="writers"'
        )
    return Problem(ProblemKind.NODE, node, f"{consumer or ''} {what}", text, advice, "warning")


def _advice(origins: Sequence[WaitingOrigin]) -> str:
    first = origins[0]
    if first.producer == NO_PRODUCER:
        return "publish an event on that input; without one, results wait for eight days"
    if first.age_ms is not None:
        age_ms = max(origin.age_ms or 0 for origin in origins if origin.route == first.route)
        limit_s = 2 * age_ms // 1000 + AGE_MARGIN_S
        return (
            f"{first.producer} is running, and its recent readings were up to {age_ms / 1000:.1f} s old"
            f" when it published them. If none is ever older than {limit_s} s, declare"
            f' max_age="{limit_s}s" for {first.route} or its source'
        )
    if first.reported_cause is not None:
        return f"its report is not verified, so check {first.producer} before {first.reported_cause}"
    site = first.route.partition("@")[2]
    return (
        "if it is offline, wait. If it is publishing, correct its clock. If it is gone for good, run"
        f" `meshfold node retire {first.producer}`{site and ' at '}{site}"
    )
