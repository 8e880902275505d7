"""`KnownSupersessions`: what the voters have told a node about the results that rewinds have superseded."""

from typing import Any

from meshfold_core.model.route import Route
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.protocol.supersessions import NEVER, STATE_ID_BYTES, Supersession, Supersessions

__all__ = ("KnownSupersessions", "state_of", "supersession_of")


def state_of(batch: Batch) -> bytes:
    """Return the producer and the state id of a batch."""
    return batch.producer + batch.incarnation[:STATE_ID_BYTES]


def supersession_of(batch: Batch, records: Supersessions) -> Supersession | None:
    """Return the record that applies to a batch."""
    of_route = records.get(batch.route.address) if records else None
    return None if of_route is None else of_route.get(state_of(batch))


class KnownSupersessions:
    """Each new reader, and each report of a task, brings the records of its routes. They never shrink."""

    def __init__(self) -> None:
        self._records: Supersessions = {}
        #: increases whenever the records change
        self.version = 0

    def learn(self, records: Supersessions) -> None:
        """Add the records in a response of the voters."""
        for address, states in records.items():
            known = self._records.get(address, {})
            merged = known | {name: new.merged(known.get(name, new)) for name, new in states.items()}
            if merged != known:
                # Consumers keep the old dictionary.
                self._records[address] = merged
                self.version += 1

    def of(self, route: Route[Any]) -> Supersessions:
        """Return the records of a route, or of all its matches."""
        covers = route.addr.covers
        return {text: states for text, states in self._records.items() if covers(parse_address(text))}

    def is_recomputed(self, batch: Batch) -> bool:
        """Return whether a batch is of a state that a rewind has begun."""
        record = supersession_of(batch, self._records)
        return record is not None and record.recomputed_ns < NEVER

    def superseded_ns_of_run(self, address: str, producer: bytes, incarnation: bytes) -> int:
        """Like `superseded_ns`, for the events of an incarnation."""
        record = self._records.get(address, {}).get(producer + incarnation[:STATE_ID_BYTES])
        return NEVER if record is None else record.superseded_ns

    def superseded_ns(self, batch: Batch) -> int:
        """Return the event time from which on the events of a batch are superseded, or `NEVER`."""
        record = supersession_of(batch, self._records)
        return NEVER if record is None else record.superseded_ns
