"""A view of a graph that enforces the permissions of one principal and writes an audit log."""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Unpack

from meshfold_core.access.authorizer import PrincipalAuthorizer
from meshfold_core.concurrency.async_functions import is_async
from meshfold_core.concurrency.iteration import Stream
from meshfold_core.errors import PayloadGone
from meshfold_core.kernel.columns import Columns
from meshfold_core.kernel.edge import Subscription
from meshfold_core.kernel.kernel import SeqRange
from meshfold_core.kernel.replay import Replayed
from meshfold_core.kernel.stream import EventStream
from meshfold_core.model.event import Event
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_native import find_event, redact, refuse_coroutine

if TYPE_CHECKING:
    from meshfold_core.access.access import Access, Principal
    from meshfold_core.features import Features
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.model.envelope import Envelope
    from meshfold_core.query.commands import Command
    from meshfold_core.query.rows import QueryResponse

__all__ = ("GraphView", "GuardedStream")


class GraphView:
    """A graph restricted to the permissions of one principal. Created by `Graph.view`.

    A view offers the methods of a graph. Permissions are checked on every call, and again for every delivered
    event. A principal with META_READ but not PAYLOAD_OPEN receives events without their payload. When a grant
    expires or is revoked, its subscriptions stop delivering and close.
    """

    def __init__(self, features: Features, principal: Principal) -> None:
        self.principal = principal
        self._features = features
        self._graph: Kernel = features.kernel
        self._access: Access = features.access
        self._authorizer = PrincipalAuthorizer(features.access, principal)

    def _may(self, action: Action, r: Route[Any]) -> bool:
        return self._authorizer.sees(action, r.addr)

    def _shown(self, given: Any) -> Any:
        """Return an event or columns, without payload if this principal may not open it."""
        if self._may(Action.PAYLOAD_OPEN, given.route):
            return given
        return given.without_payload() if isinstance(given, Columns) else redact(given)

    def _act(self, r: Route[Any]) -> Action:
        """Check that the principal may publish: WRITE_REQUEST on request routes, OWN on all others.

        :raises GrantDenied: without that grant
        """
        action = Action.WRITE_REQUEST if r.addr.variant in ("request", "query_request") else Action.OWN
        self._authorizer.require(action, r)
        return action

    def publish[T](self, r: Route[T], value: T, **envelope: Unpack[Envelope]) -> Event[T]:
        """Publish like `Graph.publish`. Needs OWN, or WRITE_REQUEST on a request route.

        :raises GrantDenied: without that grant; nothing was published
        """
        action = self._act(r)
        event = self._graph.publish(r, value, **envelope)
        self._access.record(self.principal, action, r.addr, True, "published", event.seq)
        return event

    def try_publish[T](self, r: Route[T], value: T, **envelope: Unpack[Envelope]) -> Event[T]:
        """Publish like `Graph.try_publish`, with the same grants as `publish`.

        :raises GrantDenied: without that grant
        """
        action = self._act(r)
        event = self._graph.try_publish(r, value, **envelope)
        self._access.record(self.principal, action, r.addr, True, "published", event.seq)
        return event

    async def apublish[T](self, r: Route[T], value: T, **envelope: Unpack[Envelope]) -> Event[T]:
        """Publish like `Graph.apublish`, with the same grants as `publish`.

        :raises GrantDenied: without that grant
        """
        action = self._act(r)
        event = await self._graph.apublish(r, value, **envelope)
        self._access.record(self.principal, action, r.addr, True, "published", event.seq)
        return event

    def publish_many[T](self, r: Route[T], values: Iterable[T] | Any, **options: Any) -> SeqRange:
        """Publish like `Graph.publish_many`, with the same grants as `publish`.

        :raises GrantDenied: without that grant
        """
        action = self._act(r)
        made = self._graph.publish_many(r, values, **options)
        self._access.record(
            self.principal, action, r.addr, True, f"published {made.first}-{made.last}", made.last
        )
        return made

    def latest[T](self, r: Route[T]) -> Event[T] | None:
        """Return the newest event like `Graph.latest`.

        Needs META_READ; without PAYLOAD_OPEN, the event has no payload.

        :raises GrantDenied: without META_READ
        """
        self._authorizer.require(Action.META_READ, r)
        event = self._graph.latest(r)
        self._access.record(
            self.principal, Action.META_READ, r.addr, True, "latest", event.seq if event else 0
        )
        return None if event is None else self._shown(event)

    def observe[T](self, r: Route[T], fn: Callable[[Event[T]], Any], **options: Any) -> Subscription:
        """Observe a route like `Graph.observe`. Needs META_READ, and closes itself when the grant ends.

        :raises GrantDenied: without META_READ
        """
        self._authorizer.require(Action.META_READ, r)
        self._access.record(self.principal, Action.META_READ, r.addr, True, "observes")
        held: list[Subscription] = []

        def call_if_allowed(given: Any) -> Any:
            if self._may(Action.META_READ, r):
                several = isinstance(given, list)
                shown: Any = [self._shown(event) for event in given] if several else self._shown(given)
                return fn(shown)
            self._access.record(self.principal, Action.META_READ, r.addr, False, "the grant ended")
            if held:
                held[0].close()
            return None

        def guarded(given: Any) -> None:
            refuse_coroutine(call_if_allowed(given))

        async def guarded_async(given: Any) -> Any:
            work = call_if_allowed(given)
            return None if work is None else await work

        held.append(self._graph.observe(r, guarded_async if is_async(fn) else guarded, **options))
        return held[0]

    def stream[T](self, r: Route[T], **options: Any) -> GuardedStream[T]:
        """Read a route like `Graph.stream`. Needs META_READ, and closes itself when the grant ends.

        :raises GrantDenied: without META_READ
        """
        self._authorizer.require(Action.META_READ, r)
        self._access.record(self.principal, Action.META_READ, r.addr, True, "streams")
        return GuardedStream(self, r, self._graph.stream(r, **options))

    def shown[T](self, r: Route[T], event: Event[T]) -> Event[T] | None:
        """Return an event as this principal may see it. None if it may no longer read the route."""
        if self._may(Action.META_READ, r):
            shown: Event[T] = self._shown(event)
            return shown
        self._access.record(self.principal, Action.META_READ, r.addr, False, "the grant ended", event.seq)
        return None

    def replay[T](self, r: Route[T], *, first_seq: int = 1, last_seq: int | None = None) -> Replayed[T]:
        """Return retained events like `Graph.replay`. Needs META_READ and REPLAY_READ.

        :raises GrantDenied: if either permission is missing
        """
        self._authorizer.require(Action.META_READ, r)
        self._authorizer.require(Action.REPLAY_READ, r)
        replayed = self._graph.replay(r, first_seq=first_seq, last_seq=last_seq)
        self._access.record(self.principal, Action.REPLAY_READ, r.addr, True, f"replays from {first_seq}")
        return Replayed([self._shown(event) for event in replayed.events], replayed.missing)

    def open(self, event: Event[Any]) -> bytes:
        """Return the payload of an event from the memory of the graph, not from the event object.

        Needs PAYLOAD_OPEN.

        :raises GrantDenied: without PAYLOAD_OPEN
        :raises PayloadGone: if the graph no longer retains the payload
        """
        self._authorizer.require(Action.PAYLOAD_OPEN, event.route)
        retained = find_event(self._graph, *parse_event_id(event.id))
        self._access.record(self.principal, Action.PAYLOAD_OPEN, event.route.addr, True, "opens", event.seq)
        if retained is None or retained.payload is None or retained.route.addr != event.route.addr:
            raise PayloadGone(
                f"the payload of {event.id} is no longer retained",
                fix="open payloads earlier, or retain more with graph.flow.retain",
                event=event.id,
                route=event.route.text,
            )
        return retained.payload

    def query(
        self, command: Command | str, *, limit: int = 100, after: str = "", **fields: Any
    ) -> QueryResponse:
        """Run a query like `Graph.query`. The response contains only what this principal may see.

        :raises GrantDenied: if the principal lacks a grant that the command needs
        """
        from meshfold_core.query.direct import ask

        return ask(self._features, self._authorizer, command, limit, after, fields)


class GuardedStream[T](Stream[Event[T]]):
    """A stream of a `GraphView`. It redacts events as permissions require, and ends with the grant."""

    def __init__(self, view: GraphView, r: Route[T], inner: EventStream[T]) -> None:
        self._view = view
        self._route = r
        self._inner = inner
        self.wake = inner.wake

    @property
    def dropped(self) -> int:
        return self._inner.dropped

    def poll(self) -> tuple[Event[T]] | tuple[()] | None:
        """Return the next event without blocking."""
        event = self._inner.poll()
        if not event:
            return event
        shown = self._view.shown(self._route, event[0])
        if shown is None:
            self.close()
            return ()
        return (shown,)

    def wait(self, timeout: float | None) -> bool:
        """Block until an event may be available or the stream ends."""
        return self._inner.wait(timeout)

    def close(self) -> None:
        """Detach the stream. Idempotent."""
        self._inner.close()
