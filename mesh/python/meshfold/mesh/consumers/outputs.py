"""The outputs of a work on one node. They go through outboxes, so this node refills a broker that has lost them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from meshfold.core import Route
from meshfold.core.concurrency.scope import Scope
from meshfold.mesh.store.options import ShareOptions
from meshfold.mesh.store.routes import DurableRoutes

__all__ = ("Outputs",)


class Outputs:
    """A writer for each output route, for all tasks of the work. The writers also run while this node stands by.

    :raises WiringError: if this process does not own the node's folder
    """

    def __init__(
        self,
        durable: DurableRoutes,
        scope: Scope,
        work: str,
        routes: Iterable[Route[Any]],
        options: ShareOptions,
    ) -> None:
        self._committer = durable.committer
        sending = scope.child("outputs")
        #: by address
        self.writers = {
            route.address: durable.writer(
                sending.child(route.text), route, options.for_output(route), f"{route.address} of {work}"
            )
            for route in routes
        }
        scope.defer(self._save)
        scope.defer(sending.close)

    async def open(self) -> None:
        """Continue with the outboxes of earlier runs. It may be repeated. Raises as `LocalStore`."""
        for writer in self.writers.values():
            if not writer.outbox.is_open:
                await writer.outbox.open()
                self._committer.outputs.append(writer)
                writer.start()

    async def _save(self) -> None:
        """Write the rest to the disk."""
        for writer in self.writers.values():
            if writer in self._committer.outputs:
                if writer.staged:
                    await self._committer.commit()
                self._committer.remove_output(writer, complete=True)
                await writer.save()
