"""Flow policies, which decide what happens on an edge whose reader is slower than its writer.

The fields of a policy are independent of each other. An edge's effective policy is resolved once, when the
edge is created. `graph.flow.describe(edge)` returns it.
"""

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
    #: What a full queue does with a new event: an `Overflow` member or its string value.
    OverflowRule: TypeAlias = Overflow | _OverflowText
else:
    # msgspec loads policies from files, and allows only one string type in a union.
    OverflowRule = _OverflowText

BACKPRESSURE: Final = ("propagate", "isolate")
BOUNDARIES: Final = ("inline", "queued")


@dataclass(frozen=True, slots=True)
class CreditClass:
    """A credit window: how much may be in flight on one edge.

    :param envelopes: the maximum number of events
    :param payload_bytes: the maximum total payload size. None means no limit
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
    """The flow control settings of an edge.

    A field that is None is inherited from the next policy; see `Graph.connect` for the order.

    :param backpressure: with `propagate`, a full reader blocks the producers upstream of this edge. With
        `isolate`, it does not
    :param credit_class: a key of `CREDIT_CLASSES`
    :param mailbox: the name of the mailbox on this edge; set by the mailbox itself
    :param async_boundary: `inline`: events are delivered while they are published; `queued`:
        they wait in a queue and are delivered separately
    :param overflow: the `Overflow` rule that applies when the queue is full. Inline edges have no queue
    :raises WiringError: if a value is unknown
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
    """Return the default policy of a route.

    Bulk routes get the bulk credit window, write routes the control lane, and debug routes the debug lane.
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
    """Merge policies, taking the first value of each field that is not None.

    The last policy must set all fields.
    """
    return _composed(*filter(None, layers))


@lru_cache(maxsize=64)
def _composed(*policy: FlowPolicy) -> FlowPolicy:
    chosen = {
        field.name: next((getattr(p, field.name) for p in policy if getattr(p, field.name) is not None), None)
        for field in fields(FlowPolicy)
    }
    return FlowPolicy(**chosen)
