"""Flow policies: what happens on an edge when its reader is slower than its writer.

The fields of a policy are independent. The policy of an edge is composed once, when the edge is made.
`graph.flow.describe(edge)` returns the policy that the engine uses.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, fields
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias

from meshfold_core.errors import WiringError
from meshfold_core.model.arguments import check_choice, choices_text
from meshfold_core.model.registry import Overflow
from meshfold_core.model.route import Route

__all__ = (
    "BACKPRESSURE",
    "BOUNDARIES",
    "CREDIT_CLASSES",
    "CreditClass",
    "FlowPolicy",
    "OverflowRule",
    "builtin_policy",
    "overflow_rule",
    "resolve",
)

_OverflowText: TypeAlias = Literal["block", "drop_oldest", "drop_newest", "latest", "reject"]
if TYPE_CHECKING:
    #: What a full queue does with one more event: a member of `Overflow`, or its text.
    OverflowRule: TypeAlias = Overflow | _OverflowText
else:
    # msgspec reads policies from files, and allows only one type of text in a union.
    OverflowRule = _OverflowText

BACKPRESSURE: Final = ("propagate", "isolate")
BOUNDARIES: Final = ("inline", "queued")


@dataclass(frozen=True, slots=True)
class CreditClass:
    """A credit window: how much may be in transit on one edge.

    :param envelopes: number of events
    :param payload_bytes: bytes of their payloads; None: no limit
    :param lane: the part of the graph's input queue that the edge uses
    :param authority: who returns credit: a consumer when it takes an event,
        a mailbox when an entry is acknowledged
    """

    envelopes: int
    payload_bytes: int | None
    lane: Literal["control", "metadata", "payload", "debug"]
    authority: Literal["consumer", "mailbox"] = "mailbox"


CREDIT_CLASSES: Final[dict[str, CreditClass]] = {
    "default": CreditClass(1024, None, "metadata"),
    "control": CreditClass(256, None, "control"),
    "bulk_payload": CreditClass(64, 64 * 1024 * 1024, "payload"),
    "debug": CreditClass(256, None, "debug"),
}
_VALUES: Final[dict[str, tuple[str, ...]]] = {
    "backpressure": BACKPRESSURE,
    "credit_class": tuple(CREDIT_CLASSES),
    "async_boundary": BOUNDARIES,
    "overflow": tuple(Overflow),
}


@dataclass(frozen=True, slots=True)
class FlowPolicy:
    """The flow policy of an edge.

    Fields that are None are taken from the next policy in order; see `Graph.connect`.

    :param backpressure: `propagate`: a full reader makes the producers before this edge wait;
        `isolate`: it does not
    :param credit_class: a name of `CREDIT_CLASSES`
    :param mailbox: the name of the mailbox on this edge; set by the mailbox itself
    :param async_boundary: `inline`: events are delivered while they are published; `queued`:
        they wait in a queue and are delivered separately
    :param overflow: what happens when the queue is full: a rule of `Overflow`. Inline edges have no queue
    :raises WiringError: for a value that this module does not list
    """

    backpressure: Literal["propagate", "isolate"] | None = None
    credit_class: Literal["default", "control", "bulk_payload", "debug"] | None = None
    mailbox: str | None = None
    async_boundary: Literal["inline", "queued"] | None = None
    overflow: OverflowRule | None = None

    def __post_init__(self) -> None:
        for name, known in _VALUES.items():
            value = getattr(self, name)
            if value is not None:
                check_choice(name, value, known)


def overflow_rule(name: str, allowed: Iterable[Overflow] = tuple(Overflow)) -> Overflow:
    """Return the overflow rule with this name.

    :param allowed: the rules that are valid in this place
    :raises WiringError: if the rule is unknown or not allowed
    """
    names = [*allowed]
    if name not in names:
        raise WiringError(
            f"unknown overflow rule {str(name)!r}", fix=choices_text(name, names), item="overflow"
        )
    return Overflow(name)


def builtin_policy(r: Route[Any]) -> FlowPolicy:
    """Return the default policy: bulk routes get the bulk window, write routes the control lane,
    debug routes the debug lane.
    """
    credit: Any = "default"
    if r.addr.layer == "bulk":
        credit = "bulk_payload"
    elif r.addr.plane == "write":
        credit = "control"
    elif r.addr.plane == "debug":
        credit = "debug"
    return _builtin(credit)


@lru_cache
def _builtin(credit: Any) -> FlowPolicy:
    return FlowPolicy("propagate", credit, "none", "inline", "reject")


def resolve(layers: Iterable[FlowPolicy | None]) -> FlowPolicy:
    """Compose a policy: each field has the first value that is not None.

    The last policy must have all fields.
    """
    return _composed(*filter(None, layers))


@lru_cache(maxsize=64)
def _composed(*policy: FlowPolicy) -> FlowPolicy:
    chosen = {
        field.name: next((getattr(p, field.name) for p in policy if getattr(p, field.name) is not None), None)
        for field in fields(FlowPolicy)
    }
    return FlowPolicy(**chosen)
