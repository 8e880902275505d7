"""Turns the ticks of actors that have failed permanently into dead letters, and redrives them.

A dead letter holds one event, but the tick of an actor that joins a frame with a pose has two. They are
packed into one event on the `joined_route` of the actor, and a redrive unpacks them for that actor alone.

Invariant: a tick becomes a dead letter in the same checkpoint in which it leaves its queue.
"""

import os
from collections.abc import Callable
from typing import Any, Final

from meshfold_core.kernel.consumer_hooks import ConsumerHooks, FailedTick
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route, route
from meshfold_core.operators.operator import Background, installed_actors
from meshfold_core.record_codec import Codec
from meshfold_core.schema import Schema
from meshfold_mesh.consumers.pipelines.actors.initial_events import unread_events
from meshfold_mesh.consumers.pipelines.task import TaskContext
from meshfold_native import isolate_tick, pack_events, push_events, unpack_events

__all__ = ("FailedTicks", "UncollectedTicks", "joined_route")

#: For each input of a tick: the id of its schema, and its packed event.
_JOINED: Final = Codec("pipeline.joined_inputs", list[tuple[bytes, bytes]])


class UncollectedTicks(Exception):
    """A tick has failed permanently since the last `FailedTicks.collect`."""


def joined_route(actor: Background) -> Route[bytes]:
    """Return the route of an actor's dead letters that have several events."""
    return route(actor.network, actor.name, "dead.ticks", schema=Schema.bytes())


class FailedTicks:
    """The failed ticks of one task. Actors add them to the hooks, from any thread."""

    def __init__(self, context: TaskContext, hooks: ConsumerHooks) -> None:
        self._context = context
        self._graph = context.graph
        self._uncollected = hooks.failed_ticks
        self._actors = {actor.number: actor for actor in installed_actors(self._graph)}
        self._joined = {joined_route(actor): actor for actor in self._actors.values() if actor.joins_inputs}

    def collect(self) -> None:
        """Turn the failed ticks into dead letters, and their events into gaps. Call it between two steps."""
        while self._uncollected:
            self._add_letter(self._uncollected.popleft())

    def require_collected(self) -> None:
        """Raise `UncollectedTicks` if `collect` has work, because a checkpoint would lose that tick."""
        if self._uncollected:
            raise UncollectedTicks

    def _add_letter(self, failed: FailedTick) -> None:
        dead = self._context.dead
        actor = self._actors[failed.actor]
        reason = f"the actor {actor.name}: {failed.reason}"
        if not failed.events:
            reason += " (it was skipped, and cannot be redriven: it has no event that could be read again)"
            port = next(iter(actor.port_routes), None) or joined_route(actor)
            dead.add_without_event(f"tick-{os.urandom(12).hex()}", port, reason, attempts=failed.attempts)
            return
        for part in failed.events:
            self._context.push_gap(part)
        event = failed.events[0]
        if len(failed.events) > 1:
            parts = [(part.route.schema.id, pack_events([part])) for part in failed.events]
            event = unread_events(self._graph, joined_route(actor), [_JOINED.encode(parts)])[0]
        description = event.route.schema.description
        dead.add(event, description, reason, attempts=failed.attempts, is_unfetched=failed.is_unfetched)

    def redelivery(self, event: Event[Any]) -> Callable[[], None] | None:
        """Return a function that recreates the tick of a redriven event, or None for an ordinary event."""
        if not self._joined or (actor := self._joined.get(event.route)) is None:
            return None
        ports = actor.input_routes
        parts = _JOINED.decode(event.value)

        def deliver() -> None:
            if [port.schema.id for port in ports] != [schema_id for schema_id, _ in parts]:
                reason = "its inputs have changed since this tick failed"
                self._uncollected.append(FailedTick(actor.number, (event,), reason, 0))
                return
            isolate_tick(self._graph, actor.number, True)
            try:
                for port, (_, packed) in zip(ports, parts, strict=True):
                    push_events(self._graph, port, unpack_events(port, packed))
            finally:
                isolate_tick(self._graph, actor.number, False)

        return deliver
