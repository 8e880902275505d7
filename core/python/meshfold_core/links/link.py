"""Links: carriers of events between routes, and the delivery guarantees that they can fulfil."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any, Final

from meshfold_core.errors import WiringError
from meshfold_core.model.arguments import check_choice
from meshfold_core.model.registry import DELIVERY_GUARANTEES, DeliveryGuarantee, Taint

if TYPE_CHECKING:
    from meshfold_core.model.route import Route

__all__ = ("Link", "LinkCapabilities")


@dataclass(frozen=True, slots=True)
class LinkCapabilities:
    """What a link guarantees. Everything is False by default.

    :param ordered: events of one producer arrive in order
    :param acknowledged: the sender learns which events arrived
    :param durable: events that were not received yet survive a restart
    :param replayable: a new reader receives earlier events
    :param deduplicated: no event is delivered twice
    :param credited: a slow reader makes its producers wait and loses nothing
    :param authenticated: the sender of an event is verified
    :param sealed: events are encrypted in transit
    :param bulk: payloads may have any size
    """

    ordered: bool = False
    acknowledged: bool = False
    durable: bool = False
    replayable: bool = False
    deduplicated: bool = False
    credited: bool = False
    authenticated: bool = False
    sealed: bool = False
    bulk: bool = False

    def names(self) -> list[str]:
        """Return the names of the guarantees."""
        return [field.name for field in fields(self) if getattr(self, field.name)]

    @classmethod
    def of(cls, names: Iterable[str]) -> LinkCapabilities:
        """Create capabilities from their names.

        :raises WiringError: for an unknown name
        """
        known = [field.name for field in fields(cls)]
        given = list(names)
        for name in given:
            check_choice("capability", name, known)
        return cls(**dict.fromkeys(given, True))


#: Delivery guarantee -> the capabilities that a link needs for it.
_NEEDS: Final[Mapping[str, tuple[str, ...]]] = {
    "at_most_once": (),
    "at_least_once": ("acknowledged", "durable"),
    "effectively_once": ("acknowledged", "durable", "deduplicated"),
    "latest": ("replayable",),
}
#: Capability -> the taint that events get on a link without it.
_MARKS: Final[Mapping[str, Taint]] = {
    "ordered": Taint.ORDER_POSSIBLY_OUT_OF_ORDER,
    "authenticated": Taint.TRUST_UNVERIFIED,
    "sealed": Taint.TRUST_PLAINTEXT,
}


@dataclass(frozen=True, slots=True)
class Link:
    """A carrier of events between routes.

    :param kind: the technology, such as `loopback`, `nats` or `serial`
    """

    name: str
    kind: str
    capabilities: LinkCapabilities = LinkCapabilities()

    def delivery_guarantees(self) -> tuple[str, ...]:
        """Return the delivery guarantees that the link can fulfil."""
        return tuple(delivery for delivery in DELIVERY_GUARANTEES if not self.lacks(delivery))

    def lacks(self, delivery: DeliveryGuarantee) -> list[str]:
        """Return the capabilities that the link lacks for a delivery guarantee.

        :raises WiringError: for an unknown delivery guarantee
        """
        check_choice("delivery", delivery, DELIVERY_GUARANTEES)
        return [need for need in _NEEDS[delivery] if not getattr(self.capabilities, need)]

    def taints(self) -> tuple[Taint, ...]:
        """Return the taints of all events that the link carries."""
        return tuple(taint for name, taint in _MARKS.items() if not getattr(self.capabilities, name))

    def require(self, delivery: DeliveryGuarantee, r: Route[Any]) -> None:
        """Check that the link can carry a route with its delivery guarantee, secrecy and layer.

        :raises WiringError: naming the missing capabilities
        """
        lacks = self.lacks(delivery)
        # There is no fallback to plaintext: only routes with secrecy `none` may use a link
        # without encryption.
        if r.secrecy != "none" and not self.capabilities.sealed:
            lacks.append("sealed")
        if r.addr.layer == "bulk" and not self.capabilities.bulk:
            lacks.append("bulk")
        if lacks:
            raise WiringError(
                f"link {self.name} cannot carry {r.text} {delivery}: it is not {', '.join(lacks)}",
                fix=f"it supports {', '.join(self.delivery_guarantees())}; use one of these, or another link",
                item=self.name,
            )
