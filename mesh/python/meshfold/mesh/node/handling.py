"""`Node.on`, and the `Handler` that it makes of a function."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from datetime import datetime
from typing import TYPE_CHECKING, Any, Generic, Literal, Protocol, TypedDict, TypeVar, Unpack, cast, overload

from meshfold.core import Event, Retry, Route
from meshfold.core.durations import Duration
from meshfold.core.model.route import check_route
from meshfold.mesh.base.reply import Reply
from meshfold.mesh.live import Bridge
from meshfold.mesh.node.declaring import Declares

if TYPE_CHECKING:
    from meshfold.mesh.live.handler_spec import HandlerSpec
    from meshfold.mesh.node.session import Session
    from meshfold.mesh.store.options import ReadOptions

__all__ = ("Handler", "HandlesEvents")

Argument = TypeVar("Argument")
Result = TypeVar("Result")
T = TypeVar("T")
Values = TypeVar("Values")
Events = TypeVar("Events")


class Handler(Generic[Argument, Result]):
    """A function that a node calls for events or calls. Made by `Node.on` and `Node.serve`.

    Calling it calls the function, as a test may.
    """

    def __init__(self, function: Callable[[Argument], Result], name: str, run: Bridge) -> None:
        self._function = function
        #: the name of its position and its dead letters, as `meshfold reader ls` shows it
        self.name = name
        self._run = run

    def __call__(self, argument: Argument, /) -> Result:
        return self._function(argument)

    def ready(self, timeout: Duration = 5.0) -> Reply[Bridge]:
        """Wait until the handler gets events. Takes and raises what `Bridge.ready` does."""
        return self._run.ready(timeout)

    @property
    def counters(self) -> dict[str, Any]:
        """In this run: the events that were `handled`, are `waiting`, or were `dropped` by reason, and the calls that have `failed`.

        `dead_letters` has the events in all dead letters. On a live route, `given_up` counts those that would have become one.
        For `serve`: the calls that were `handled`, have `failed`, were `cancelled` or `declined`, or are `waiting` for their answer.

        :raises WiringError: if the node was never connected
        """
        return self._run.counters

    def close(self) -> Reply[None]:
        """Stop handling events. Calls that run get five seconds to end, and then the position is saved. Idempotent.

        :raises WiringError: if the node was never connected
        """
        return self._run.close()


class _OnDecorator(Protocol[Values, Events]):
    """Takes a function of values, or of events."""

    @overload
    def __call__(self, function: Callable[[Values], Result], /) -> Handler[Values, Result]: ...

    @overload
    def __call__(self, function: Callable[[Events], Result], /) -> Handler[Events, Result]: ...


class _Options(TypedDict, total=False):
    concurrency: int
    retry: Retry | None
    linger: Duration | None
    name: str | None
    since: Literal["first", "last"] | int | datetime | None


class HandlesEvents(Declares):
    """The part of `Node` that has its handlers."""

    @abstractmethod
    def _run_handler(
        self, session: Session, r: Route[Any], spec: HandlerSpec, options: ReadOptions | None
    ) -> Bridge:
        """Start a handler, as `Session.run_handler` does."""

    @overload
    def on(
        self, r: Route[T], *, batch: None = None, **options: Unpack[_Options]
    ) -> _OnDecorator[T, Event[T]]: ...

    @overload
    def on(
        self, r: Route[T], *, batch: int, **options: Unpack[_Options]
    ) -> _OnDecorator[list[T], list[Event[T]]]: ...

    def on(
        self,
        r: Route[Any],
        *,
        concurrency: int = 1,
        retry: Retry | None = None,
        batch: int | None = None,
        linger: Duration | None = None,
        name: str | None = None,
        since: Literal["first", "last"] | int | datetime | None = None,
    ) -> _OnDecorator[Any, Any]:
        """Decorate a function that handles the events of a route. It works before and after the node is entered.

        The function gets the value, or the event if its parameter is annotated as `Event`. An `async def` runs in the node's event
        loop, and a plain function in a thread. Events of one key are handled in order, one call after the other.

        On a durable route the handler has a saved position, which passes an event when the function has returned for it. After an
        error the event is tried again, while other keys go on until about 4,096 events wait. If the function raises `Rejected`, or
        `retry` is used up, the event becomes a dead letter: see `meshfold reader show`. After a crash, events can come twice.
        On a live route a failure is counted, and a handler that is too slow loses the oldest events, which are counted, too.
        A route with `latest=True` is handled like a live one, but each run begins with the newest stored value of each key.
        If the producer disagrees on whether the route is durable, `meshfold status` has a problem.
        Of several replicas, one at a time runs the handlers.

        :param concurrency: how many calls may run at once, up to 1,024. Above 1, events without a key have no order
        :param retry: how often an event is tried again. None: for ever on a durable route, with pauses from 0.1 to 30 seconds, and
            never on a live one
        :param batch: call the function with lists of up to so many. A list that fails is tried again in halves
        :param linger: how long an event waits for a full batch: seconds, a `timedelta`, or a text such as `200ms`
        :param name: of the position and the dead letters; by default that of the function. With a new name it begins anew
        :param since: for a route with `keep`: where a handler without a saved position begins, as for `read`
        :raises WiringError: if an option is invalid, the function is a generator or does not take one argument, or the route has
            a durable handler with this name
        :raises GrantDenied: if this node holds no grant with META_READ on the route. Without PAYLOAD_OPEN the handler waits
        """
        from meshfold.mesh.live.handler_spec import HandlerSpec
        from meshfold.mesh.store.options import ReadOptions, require_durable

        check_route(r)
        if since is not None:
            require_durable(r, "since= does not apply")

        def decorate(function: Callable[[Argument], Result]) -> Handler[Argument, Result]:
            spec = HandlerSpec.of(function, name, concurrency, retry, batch, linger)
            options = None
            if r.latest:
                options = ReadOptions("latest", None, since)
            elif r.is_durable:
                options = ReadOptions("at_least_once", spec.name, since)
            run = self._declare(
                f"the handler {spec.name}", lambda session: self._run_handler(session, r, spec, options)
            )
            return Handler(function, spec.name, run)

        return cast("_OnDecorator[Any, Any]", decorate)
