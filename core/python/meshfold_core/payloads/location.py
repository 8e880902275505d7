"""Where a lazy payload can be fetched."""

from typing import Any, NamedTuple

from meshfold_core.errors import PayloadGone, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route

__all__ = ("PayloadLocation",)


class PayloadLocation(NamedTuple):
    """The route and the producer of a lazy payload, and its reference there."""

    route: Route[Any]
    producer: bytes
    reference: str
    #: `PRODUCER@REFERENCE@ROUTE` if an operator has forwarded the payload. It is only as trustworthy as
    #: `producer`
    origin: str = ""

    @classmethod
    def of(cls, event: Event[Any]) -> PayloadLocation:
        """Return the location that an event names."""
        reference, _, origin = (event.payload_reference or "").partition("@")
        return cls(event.route, event.producer, reference, origin)

    def at_origin(self) -> PayloadLocation:
        """Return the location from which the payload was forwarded. Both routes have the same schema.

        :raises PayloadGone: if the origin is malformed
        """
        try:
            producer, reference, text = self.origin.split("@", 2)
            return PayloadLocation(self.route.at(Address.parse(text)), bytes.fromhex(producer), reference)
        except ValueError, WiringError:
            raise PayloadGone(
                f"the origin of a payload of {self.route.text} is unknown", event="", route=self.route.text
            ) from None
