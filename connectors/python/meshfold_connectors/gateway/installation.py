"""The actors, connectors and HTTP API of a gateway on one node.

Unchanged connectors stay connected through a change. All actors run as one consumer, so new actors resume
from the last checkpoint of the old ones while the sources keep running.
"""

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Final

from meshfold_connectors.gateway.plan import Plan, PlannedConnector
from meshfold_connectors.gateway.setpoint_follower import SetpointFollower
from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import Backoff, all_of
from meshfold_core.errors import MeshfoldError, TransportTimeout
from meshfold_mesh.connectors.followed_schema import SchemalessRoute
from meshfold_mesh.consumers.consumer import Consumer
from meshfold_mesh.live import Bridge
from meshfold_mesh.node import Node

__all__ = ("Installation",)

#: Seconds that a start waits for the voters to accept the schemas of its routes.
READY_S: Final = 10.0
#: Seconds in which the actors have to be restored and started.
RESTORE_S: Final = 60.0


class Installation:
    """What runs on one node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._actors: Consumer | None = None
        self._connectors: dict[str, tuple[PlannedConnector, Bridge | Consumer]] = {}
        self._followers: dict[str, SetpointFollower] = {}
        self._api = Scope("gateway")
        self._api_identity: object = None

    async def start(self, plan: Plan) -> None:
        """Start a plan. After an error, none of its actors and connectors runs."""
        try:
            await self.share(plan)
            await self.start_actors(plan)
            self.start_connectors(plan)
            await self.serve(plan)
        except MeshfoldError:
            await self.stop()
            raise

    async def stop(self) -> None:
        """Stop the API, the connectors and the actors."""
        await self.serve(None)
        await self.stop_connectors({})
        await self.stop_actors()

    async def serve(self, plan: Plan | None) -> None:
        """Serve the HTTP API of a plan. A server whose settings and routes are unchanged keeps running."""
        identity = plan and (plan.document.api, plan.routes)
        if identity != self._api_identity:
            self._api_identity = identity
            await self._api.close()
            if plan is not None and plan.api is not None:
                self._api = Scope("gateway", self._node.bridge.graph.problems)
                serve = partial(_serve, self._node, plan, partial(self._api.clear, "api"))
                # A port that is in use must not stop the sources.
                self._api.retrying("api", serve, Backoff(0.25, 30.0), problem="the HTTP API has not started")

    async def share(self, plan: Plan) -> None:
        """Share the routes that the plan publishes on.

        Raises if the node may not, or the voters reject a schema.
        """
        shares = [self._node.bridge.share(route) for route in plan.written.values()]
        with contextlib.suppress(TransportTimeout):
            await all_of(share.ready(READY_S) for share in shares)

    async def start_actors(self, plan: Plan) -> None:
        """Start the consumer with the actors, from its last checkpoint.

        After an error, that checkpoint is as it was.
        """
        if not plan.has_consumer:
            return
        declare = self._node.pipeline(
            plan.consumer_name,
            retry=plan.retry,
            since=plan.since,
            failover=plan.failover,
            closed_after=plan.document.closed_after,
        )
        self._actors = await asyncio.to_thread(declare, plan.install)
        try:
            await self._actors.ready(READY_S if plan.failover else RESTORE_S)
        except MeshfoldError as error:
            # With failover it waits for the mesh, which says nothing about this version.
            if not (plan.failover and isinstance(error, TransportTimeout)):
                await self.stop_actors()
                raise

    async def stop_actors(self) -> None:
        """Stop them, after a last checkpoint. The events of the sources wait on the disk."""
        actors = self._actors
        self._actors = None
        if actors is not None:
            await actors.close()

    async def stop_connectors(self, staying: dict[str, PlannedConnector]) -> None:
        """Close the connectors, except those that are the same in `staying`."""
        leaving = [
            name
            for name, (planned, _) in self._connectors.items()
            if name not in staying or staying[name].identity != planned.identity
        ]
        await all_of([self._followers.pop(name).close() for name in leaving if name in self._followers])
        await all_of([self._connectors.pop(name)[1].close() for name in leaving])

    def start_connectors(self, plan: Plan) -> None:
        """Start those that do not run."""
        for name, planned in plan.connectors.items():
            if name in self._connectors:
                continue
            run: Bridge | Consumer
            if planned.kind == "source":
                run = self._node.source(name, planned.connector, into=planned.route, **planned.options)
            else:
                run = self._node.sink(name, planned.connector, of=planned.route, **planned.options)
            self._connectors[name] = planned, run
            if planned.followed is not None:
                self._followers[name] = SetpointFollower(self._node, name, planned.followed)

    async def change(self, before: Plan, after: Plan) -> None:
        """Switch from one plan to another. After an error, the first one runs again."""
        await self.share(after)
        has_new_files = await asyncio.to_thread(before.actor_files.have_changed)
        has_new_actors = has_new_files or _actors_of(before) != _actors_of(after)
        if has_new_actors:
            await self._replace_actors(before, after)
        try:
            await self.stop_connectors(after.connectors)
            self.start_connectors(after)
            await self.serve(after)
        except MeshfoldError:
            await self.stop_connectors(before.connectors)
            if has_new_actors:
                await self._replace_actors(after, before)
            self.start_connectors(before)
            raise
        if not has_new_actors:
            after.actor_files = before.actor_files

    async def _replace_actors(self, before: Plan, after: Plan) -> None:
        await self.stop_actors()
        try:
            await self.start_actors(after)
        except MeshfoldError:
            await self.start_actors(before)
            raise


async def _serve(node: Node, plan: Plan, on_started: Callable[[], None]) -> None:
    assert plan.api is not None
    # The API looks up the declarations of the others.
    declared = [route for route in plan.routes.values() if not isinstance(route, SchemalessRoute)]
    async with plan.api.serving(node, declared):
        on_started()
        await asyncio.Event().wait()


def _actors_of(plan: Plan) -> object:
    options = plan.retry, plan.since, plan.failover, plan.document.closed_after
    return plan.network, plan.bundled, plan.links, plan.routes, options
