"""The actor networks in the graph of a task.

An actor without a queue runs within the step of its events, like a function. An actor with a queue runs
separately, possibly in threads or processes. Each checkpoint contains a consistent snapshot of its queued
ticks, its state and its unsent results.

Invariants:
- No actor starts before its state is restored.
- A tick that has not completed at a checkpoint has changed nothing, and runs again after a restart.
- A tick that fails permanently becomes a dead letter in the same checkpoint in which it leaves its queue. It
  is redriven only to its actor.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Mapping
from typing import Any, Final

from meshfold_core.concurrency.scope import error_text
from meshfold_core.errors import WiringError
from meshfold_core.graph import Graph
from meshfold_core.kernel.consumer_hooks import ConsumerHooks, FailedTick
from meshfold_core.kernel.initial_events import digest_of
from meshfold_core.model.event import Event
from meshfold_core.model.failure_policy import DeadLetter, Retry, Skip
from meshfold_core.model.route import Route, route
from meshfold_core.operators.operator import Background, installed_actors
from meshfold_core.record_codec import Codec
from meshfold_core.schema import Schema
from meshfold_mesh.consumers.dead_letters import DeadLetters
from meshfold_native import declare, isolate_tick, pack_events, push_events, unpack_events

__all__ = ("TaskActors", "UncollectedTicks")

_INITIAL: Final = "initial events"
_OVERFLOWS: Final = ("overflow_oldest", "overflow_newest", "coalesced")
#: For each input of a tick: the id of its schema, and its packed event.
_JOINED: Final = Codec("pipeline.joined_inputs", list[tuple[bytes, bytes]])
_INITIAL_DONE: Final = Codec("pipeline.initial_events", dict[str, tuple[bytes, int]])


class UncollectedTicks(Exception):
    """A tick has failed for good since the last `TaskActors.collect`."""


class TaskActors:
    """The actors that are installed in a graph.

    :param saved: the parts of the last checkpoint
    """

    def __init__(self, graph: Graph, hooks: ConsumerHooks, saved: Mapping[str, bytes]) -> None:
        self._graph = graph
        self._hooks = hooks
        #: called with each event of a tick that has failed for good
        self.on_dead_letter: Callable[[Event[Any]], object] = bool
        self._actors = {actor.number: actor for actor in installed_actors(graph)}
        #: A dead letter holds one event, so the events of a tick with several inputs are packed into one, on
        #: a route of its actor.
        self._joined = {_joined_route(actor): actor for actor in self._actors.values() if actor.joins_inputs}
        for joined in self._joined:
            declare(graph, joined)
        self._lock = threading.Lock()
        self._is_closed = False
        done = _INITIAL_DONE.decode(saved.get(_INITIAL, b"\x80"))
        #: by input: the digest of its initial events, and how many are done
        self._initial_done: dict[str, tuple[bytes, int]] = {}
        #: the initial events that are not done
        self.initial: dict[Route[Any], list[Event[Any]]] = {}
        for port, values in hooks.initial.items():
            digest, count = done.get(port.address, (b"", 0))
            self._initial_done[port.address] = (
                (digest, count) if digest == digest_of(values) else (digest_of(values), 0)
            )
            if rest := values[self._initial_done[port.address][1] :]:
                self.initial[port] = self._events(port, [port.decode_value(data) for data in rest])

    def _events(self, port: Route[Any], values: list[Any]) -> list[Event[Any]]:
        """Return new events that no reader has got."""
        with Graph(producer=self._graph.producer, incarnation=os.urandom(8)) as apart:
            return [apart.publish(port, value) for value in values]

    @property
    def routes(self) -> set[Route[Any]]:
        """The ports, and the other routes that only the networks use."""
        ports = {port for actor in self._actors.values() for port in actor.port_routes}
        return ports | self._hooks.stream_routes | self._joined.keys()

    @property
    def outputs(self) -> dict[int, list[Route[Any]]]:
        """The output routes of each actor, by the number of its operator."""
        return {number: actor.output_routes for number, actor in self._actors.items()}

    @property
    def has_workers(self) -> bool:
        """Whether an actor has a queue, and so may do something between two steps."""
        return any(actor.has_worker for actor in self._actors.values())

    @property
    def without_streams(self) -> list[Background]:
        """The actors whose ticks can finish alone. A tick with a byte stream needs further events."""
        return [actor for actor in self._actors.values() if not actor.has_streams]

    @property
    def has_side_effects(self) -> bool:
        """Whether an actor may do more than emit events."""
        return not all(actor.is_native for actor in self._actors.values())

    @property
    def names(self) -> frozenset[str]:
        """The names of their operators."""
        return frozenset(f"{actor.network}/{actor.name}" for actor in self._actors.values())

    # What the steps need to know of the policies

    @property
    def exempt(self) -> list[int]:
        """The operators of the actors whose policy is to skip failures without keeping them."""
        silent = (Skip(), DeadLetter(0))
        return [number for number, actor in self._actors.items() if actor.on_failure in silent]

    @property
    def templates(self) -> set[int]:
        """The operators of the native templates."""
        return {number for number, actor in self._actors.items() if actor.is_template}

    @property
    def policies(self) -> dict[int, Retry]:
        """The policies of actors, for failures that end a step."""
        declared = {number: actor.on_failure for number, actor in self._actors.items()}
        return {
            number: policy if isinstance(policy, Retry) else Retry(0)
            for number, policy in declared.items()
            if isinstance(policy, Retry | DeadLetter)
        }

    # Running

    def start(self) -> None:
        """Start the actors, unless they are closed. It may take long.

        :raises WiringError: with `because="start"`, if the method `start` of an actor has raised
        """
        with self._lock:
            while self._hooks.starts and not self._is_closed:
                try:
                    self._hooks.starts.pop(0)()
                except Exception as error:
                    raise WiringError(
                        f"an actor cannot start: {error_text(error)}",
                        fix="fix the cause; the consumer retries automatically",
                        item=self._graph.name,
                        because="start",
                    ) from error

    def halt(self) -> None:
        """Prevent the actors from starting another tick.

        It waits for `start`. Closing the graph then stops their threads and processes.
        """
        self._is_closed = True
        with self._lock:
            self._hooks.starts.clear()
            while self._hooks.interrupts:
                self._hooks.interrupts.pop()()
            for actor in self._actors.values():
                actor.halt_worker()

    def initial_done(self, port: Route[Any], count: int) -> None:
        """Record that `count` more initial events of an input are done."""
        digest, before = self._initial_done[port.address]
        self._initial_done[port.address] = digest, before + count
        del self.initial[port][:count]
        if not self.initial[port]:
            del self.initial[port]

    def save(self) -> dict[str, bytes]:
        """Return its part of a checkpoint. The operators have the rest."""
        return {_INITIAL: _INITIAL_DONE.encode(self._initial_done)} if self._initial_done else {}

    # Failures

    def collect(self, dead: DeadLetters) -> None:
        """Turn the permanently failed ticks into dead letters. Call it between two steps."""
        failed_ticks = self._hooks.failed_ticks
        while failed_ticks:
            self._add_letter(dead, failed_ticks.popleft())

    def require_collected(self) -> None:
        """Raise `UncollectedTicks` if `collect` has work."""
        if self._hooks.failed_ticks:
            raise UncollectedTicks

    def report_drops(self) -> None:
        """Warn of the events that lossy connections have dropped in this run."""
        for edge in self._graph.flow.edges() if self._actors else ():
            dropped = edge.counters.dropped
            count = sum(dropped.get(reason, 0) for reason in _OVERFLOWS) if edge.kind == "connect" else 0
            if count:
                self._graph.problems.report(
                    f"dropped by {edge.name}",
                    f"the connection {edge.name} has dropped {count} events since the consumer started",
                    fix="make its reader faster, or remove its flow policy",
                    severity="warning",
                )

    def check_retries(self) -> None:
        """Clear the problems of the actors that are no longer waiting to retry a tick."""
        for check in list(self._hooks.retrying.values()):
            check()

    def _add_letter(self, dead: DeadLetters, failed: FailedTick) -> None:
        actor = self._actors[failed.actor]
        reason = f"the actor {actor.name}: {failed.reason}"
        if not failed.events:
            reason += " (it was skipped, and cannot be redriven: it has no event that could be read again)"
            port = next(iter(actor.port_routes), None) or _joined_route(actor)
            dead.add_without_event(f"tick-{os.urandom(12).hex()}", port, reason, attempts=failed.attempts)
            return
        for part in failed.events:
            self.on_dead_letter(part)
        event = failed.events[0]
        if len(failed.events) > 1:
            parts = [(part.route.schema.id, pack_events([part])) for part in failed.events]
            event = self._events(_joined_route(actor), [_JOINED.encode(parts)])[0]
        dead.add(
            event,
            event.route.schema.description,
            reason,
            attempts=failed.attempts,
            is_unfetched=failed.is_unfetched,
        )

    def redelivery(self, event: Event[Any]) -> Callable[[], None] | None:
        """Return a function that recreates the tick of a redriven event, or None for an ordinary event."""
        if not self._joined or (actor := self._joined.get(event.route)) is None:
            return None
        ports = actor.input_routes
        parts = _JOINED.decode(event.value)

        def deliver() -> None:
            if [port.schema.id for port in ports] != [schema_id for schema_id, _ in parts]:
                reason = "its inputs have changed since this tick failed"
                self._hooks.failed_ticks.append(FailedTick(actor.number, (event,), reason, 0))
                return
            isolate_tick(self._graph, actor.number, True)
            try:
                for port, (_, packed) in zip(ports, parts, strict=True):
                    push_events(self._graph, port, unpack_events(port, packed))
            finally:
                isolate_tick(self._graph, actor.number, False)

        return deliver


def _joined_route(actor: Background) -> Route[bytes]:
    return route(actor.network, actor.name, "dead.ticks", schema=Schema.bytes())
