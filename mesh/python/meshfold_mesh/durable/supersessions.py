"""`KnownSupersessions`: what a node knows of the results that a rewind of release 0.5 has superseded."""

from typing import Any

from meshfold_core.model.route import Route
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.protocol.supersessions import NEVER, STATE_ID_BYTES, Supersessions

__all__ = ("KnownSupersessions",)


class KnownSupersessions:
    """Each new reader brings the records of its routes. They never shrink."""

    def __init__(self) -> None:
        self._records: Supersessions = {}

    def learn(self, records: Supersessions) -> None:
        """Add the records in a response of the voters."""
        for address, states in records.items():
            known = self._records.get(address, {})
            self._records[address] = known | {
                name: new.merged(known.get(name, new)) for name, new in states.items()
            }

    def of(self, route: Route[Any]) -> Supersessions:
        """Return the records of a route, or of all its matches."""
        covers = route.addr.covers
        return {text: states for text, states in self._records.items() if covers(parse_address(text))}

    def superseded_ns_of_run(self, address: str, producer: bytes, incarnation: bytes) -> int:
        """Like `superseded_ns`, for the events of an incarnation."""
        record = self._records.get(address, {}).get(producer + incarnation[:STATE_ID_BYTES])
        return NEVER if record is None else record.superseded_ns

    def superseded_ns(self, batch: Batch) -> int:
        """Return the event time from which on the events of a batch are superseded, or `NEVER`."""
        if not self._records:
            return NEVER
        return self.superseded_ns_of_run(batch.route.address, batch.producer, batch.incarnation)
