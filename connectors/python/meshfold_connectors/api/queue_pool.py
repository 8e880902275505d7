"""The queues behind the named consumers. A node declares one while its clients use it."""

import asyncio
from dataclasses import dataclass
from typing import Any, Final

from meshfold_connectors.api.access import Access
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import GrantDenied, WiringError
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.queues.work_queue import WorkQueue
from meshfold_mesh.node import Node
from meshfold_mesh.node.tokens.principal import TokenPrincipal

__all__ = ("QueuePool", "authorize_consumer")

#: The seconds without a request after which a queue is closed. Its checkpoint stays at the broker.
IDLE_S: Final = 900.0


@dataclass(slots=True)
class _Declared:
    queue: WorkQueue[Any]
    route: Route[Any]
    is_host: bool
    corrections: bool | None
    used_s: float = 0.0
    #: whether a fetch has succeeded, which proves that this is the route of the consumer
    is_confirmed: bool = False

    def serves(self, route: Route[Any], *, as_host: bool, corrections: bool | None) -> bool:
        is_alike = self.route == route and corrections in (None, self.corrections)
        return is_alike and self.is_host >= as_host and not self.queue.closed


def authorize_consumer(principal: TokenPrincipal, name: str) -> bool:
    """Return whether a principal may run a consumer. Raises `GrantDenied` if it may not even use it."""
    may_run = principal.allows("runs", name) or not principal.allows("consumes", name)
    principal.require("runs" if may_run else "consumes", name)
    if principal.reads_since_ns is not None:
        raise GrantDenied(
            f"the role of {principal.name} has `reads_since`, which a consumer cannot enforce",
            fix="follow the route, or use a role without `reads_since`",
            principal=principal.name,
        )
    return may_run


class QueuePool:
    """The queues of one server."""

    def __init__(self, node: Node, access: Access, scope: Scope) -> None:
        self._node = node
        self._access = access
        self._now = scope.loop.time
        self._declared: dict[str, _Declared] = {}
        self._changing = asyncio.Lock()
        scope.defer(lambda: self._close_idle(0))
        scope.every("closing idle consumers", IDLE_S / 4, lambda: self._close_idle(IDLE_S), at_once=False)

    async def get(
        self, principal: TokenPrincipal, name: str, route: Route[Any], since: str, *, corrections: bool | None
    ) -> WorkQueue[Any]:
        """Return a queue. This node offers to run it only for a principal that `runs` the name.

        :raises MeshfoldError: the errors of `authorize_consumer` and `Node.queue`
        """
        as_host = authorize_consumer(principal, name)
        # Only a principal that runs the consumer decides what its other clients get.
        corrections = corrections if as_host else None
        declared = self._declared.get(name)
        if declared is None or not declared.serves(route, as_host=as_host, corrections=corrections):
            async with self._changing:
                declared = await self._declare(
                    principal, name, route, since, as_host=as_host, corrections=corrections
                )
        declared.used_s = self._now()
        return declared.queue

    async def _declare(
        self,
        principal: TokenPrincipal,
        name: str,
        route: Route[Any],
        since: str,
        *,
        as_host: bool,
        corrections: bool | None,
    ) -> _Declared:
        if (known := self._declared.get(name)) is not None:
            if known.serves(route, as_host=as_host, corrections=corrections):
                return known
            may_replace = as_host and not known.is_confirmed
            if known.is_host and known.route.addr != route.addr and not may_replace:
                raise WiringError(
                    f"{name} consumes another route", fix="use a different name for each route", item=name
                )
            as_host |= known.is_host
            await self._close(name)
        self._access.hold(principal, f"consumer {name}")
        try:
            queue = self._node.queue(name, route, since=since, host=as_host, corrections=corrections)
        except BaseException:
            self._access.release(f"consumer {name}")
            raise
        self._declared[name] = _Declared(queue, route, as_host, corrections)
        return self._declared[name]

    def confirm(self, queue: WorkQueue[Any]) -> None:
        """Record a successful fetch. Until then, a request for another route can replace the queue."""
        if (declared := self._declared.get(queue.name)) is not None and declared.queue is queue:
            declared.is_confirmed = True

    async def discard(self, name: str) -> None:
        """Close a queue whose declaration the host has rejected, so that this node does not take it over."""
        async with self._changing:
            if name in self._declared and not self._declared[name].queue.running:
                await self._close(name)

    async def _close(self, name: str) -> None:
        self._access.release(f"consumer {name}")
        await self._declared.pop(name).queue.close()

    async def _close_idle(self, idle_s: float) -> None:
        async with self._changing:
            for name, declared in list(self._declared.items()):
                if self._now() - declared.used_s >= idle_s:
                    await self._close(name)
