"""`AppliedSupersessions`: the rewinds of other consumers that the input of a task takes into account.

A task applies those that were known when it began to read an input, or last moved its offset back. It
continues to read the earlier results of a later rewind, so what it has read is always one version of them.

This module uses no network and no clock.
"""

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from meshfold_core.model.route import Route
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.supersessions import KnownSupersessions, supersession_of
from meshfold_mesh.protocol.supersessions import NEVER, Supersession, Supersessions

__all__ = ("AppliedSupersessions",)


class AppliedSupersessions(msgspec.Struct, array_like=True):
    """They are saved with the checkpoint."""

    #: the addresses of the inputs that it has begun to read
    inputs: list[str] = []
    records: Supersessions = {}

    def apply(self, inputs: Iterable[Route[Any]], known: KnownSupersessions) -> None:
        """Apply all that is known about some inputs."""
        for route in inputs:
            self.records |= known.of(route)
            if route.address not in self.inputs:
                self.inputs.append(route.address)

    def of(self, batch: Batch, route: Route[Any], known: KnownSupersessions) -> Supersession | None:
        """Return the record that applies to a batch of an input."""
        if route.address not in self.inputs:
            self.apply([route], known)
        return supersession_of(batch, self.records)

    def unapplied(
        self, inputs: Iterable[Route[Any]], known: KnownSupersessions
    ) -> Iterator[tuple[int, str, bytes]]:
        """Yield the event time, the address and the state of the results that have changed since."""
        for route in inputs:
            for address, states in known.of(route).items() if route.address in self.inputs else ():
                for name, new in states.items():
                    old = self.records.get(address, {}).get(name, Supersession())
                    times = zip(*map(msgspec.structs.astuple, (new, old)), strict=True)
                    if (since_ns := min(own if own < other else NEVER for own, other in times)) < NEVER:
                        yield since_ns, address, name
