"""`Node.on`, and the `Handler` that it makes of a function."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Coroutine
from datetime import datetime
from typing import (
    TYPE_CHECKING,
    Any,
    Generic,
    Literal,
    Protocol,
    Self,
    TypedDict,
    TypeVar,
    Unpack,
    cast,
    overload,
)

from meshfold_consensus import LEASE_S
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import WiringError
from meshfold_core.model.event import Event
from meshfold_core.model.failure_policy import Retry
from meshfold_core.model.route import Route, check_route
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.base.supervised import State
from meshfold_mesh.consumers.consumer import Consumer, TaskStatus
from meshfold_mesh.live import Bridge
from meshfold_mesh.node.declaring import Declares

if TYPE_CHECKING:
    from meshfold_mesh.base.partition_key import Key
    from meshfold_mesh.consumers.options import ConsumerOptions
    from meshfold_mesh.live.handler_spec import HandlerSpec
    from meshfold_mesh.node.session import Session

__all__ = ("Handler", "HandlesEvents")

Argument = TypeVar("Argument")
Result = TypeVar("Result")
T = TypeVar("T")
Values = TypeVar("Values")
Events = TypeVar("Events")


class Handler(Consumer, Generic[Argument, Result]):
    """A function that a node calls for events or calls. Made by `Node.on` and `Node.serve`.

    Calling it calls the function, as a test may. Only a handler of a route with `retention` has a task and a
    checkpoint. All else that it has raises `WiringError` until its node is entered.
    """

    def __init__(
        self,
        function: Callable[[Argument], Result],
        name: str,
        run: Bridge | Consumer,
        reply: Callable[[Coroutine[Any, Any, Any]], Reply[Any]],
    ) -> None:
        self._function = function
        self.name = name
        self._run = run
        self._reply = reply

    def __call__(self, argument: Argument, /) -> Result:
        return self._function(argument)

    @property
    def state(self) -> State:
        """See `Consumer.state`."""
        return self._run.state

    @property
    def counters(self) -> dict[str, Any]:
        """The events that were `handled`, are `waiting` or are in `dead_letters`,
        and the calls that have `failed`.

        With `retention`, `handled`, `failed` and the counters of every `Consumer` survive restarts. `dropped`
        has the events that this process has not delivered, by reason. On a live route, `given_up` counts
        those that would have become dead letters. For `serve`: the calls that were `handled`, have `failed`,
        were `cancelled` or `declined`, or are `waiting` for their answer.
        """
        return self._run.counters

    @property
    def running(self) -> tuple[str, ...]:
        """See `Consumer.running`."""
        return tuple(getattr(self._run, "running", ()))

    def tasks(self) -> list[TaskStatus]:
        """See `Consumer.tasks`."""
        return list(getattr(self._run, "tasks", list)())

    def ready(self, timeout: Duration = 15.0) -> Reply[Self]:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Wait until the handler gets events, or with failover until a node runs it.

        Takes and raises what `Consumer.ready` does.
        """
        return self._reply(self._wait_ready(to_seconds(timeout, "timeout")))

    async def _wait_ready(self, timeout_s: float) -> Self:
        await self._run.ready(timeout_s)
        return self

    def close(self) -> Reply[None]:
        """Stop handling events.

        Calls that run get five seconds to end, and then the offset is saved. Idempotent.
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
    failover: bool
    partitions: int | None
    by: Key
    lease: Duration


class HandlesEvents(Declares):
    """The part of `Node` that has its handlers."""

    @abstractmethod
    def _run_handler(
        self, session: Session, r: Route[Any], spec: HandlerSpec, options: ConsumerOptions | None
    ) -> Bridge | Consumer:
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
        failover: bool = False,
        partitions: int | None = None,
        by: Key = None,
        lease: Duration = LEASE_S,
    ) -> _OnDecorator[Any, Any]:
        """Decorate a function that handles the events of a route.

        It works before and after the node is entered.

        The function gets the value, or the event if its parameter is annotated as `Event`. An `async def`
        runs in the node's event loop, and a plain function in a thread. Events of one key are handled in
        order, one call after the other.

        On a route with `retention` the handler is a consumer: its offset passes an event when the function
        has returned for it. After an error the event is tried again, while other keys continue until about
        4,096 events wait. If the function raises `Rejected`, or `retry` is used up, the event becomes a dead
        letter: see `meshfold consumer show`. After a crash or a takeover, events can come twice. What the
        function has published on durable routes is stored before the offset. Other routes do not hold up the
        offset, unless `graph.publish` or a thread of your own has used them during a call. On a live route a
        failure is counted, and a handler that is too slow loses the oldest events, which are counted, too. A
        route with `latest=True` is handled like a live one, but each run begins with the newest stored value
        of each key. If the producer disagrees on whether the route is durable, `meshfold status` has a
        problem. Of several replicas, one at a time runs the handlers.

        :param concurrency: how many calls may run at once, up to 1,024.
            Above 1, events without a key have no order
        :param retry: how often an event is tried again. None:
            for ever on a durable route, with pauses from 0.1 to 30 seconds, and never on a live one
        :param batch: call the function with lists of up to so many.
            A list that fails is tried again in halves
        :param linger: how long an event waits for a full batch:
            seconds, a `timedelta`, or a text such as `200ms`
        :param name: as for `pipeline`; by default that of the function, or `on/{route}` for a lambda.
            `{route}` in it stands for the route, so that one function can handle several. A handler with a
            new name has no offset
        :param since: where it begins without an offset, as for `pipeline`
        :param failover: run it on one of the nodes that declare this name,
            with its offset and dead letters at the broker
        :param partitions: split the keys into 1 to 64 partitions, which are spread over the nodes that
            declare this name. It implies `failover`. Each has its own offset, dead letters and `concurrency`.
            A new number applies when all nodes declare it
        :param by: the key for `partitions` and for the order of events, as for `pipeline`
        :param lease: with failover, as for `pipeline`
        :raises WiringError: if an option is invalid, `since`, `failover` or `partitions` is given for a route
            without `retention`, the function is a generator or does not take one argument, or this node has a
            consumer with this name
        :raises GrantDenied: if this node holds no grant with META_READ on the route. Without PAYLOAD_OPEN the
            handler waits. With failover it needs that, and a role that `runs` the name
        """
        from meshfold_mesh.live.handler_spec import HandlerSpec

        if not check_route(r).has_history and (since is not None or failover or partitions is not None):
            option = "partitions" if partitions is not None else "failover" if failover else "since"
            raise WiringError(
                f"{r.text} does not store its events, so {option}= does not apply",
                fix='declare the route with retention="7d"',
                item=option,
            )
        if by is not None and partitions is None:
            raise WiringError(
                f"the handler of {r.text} has no partitions", fix="pass partitions=, or remove by=", item="by"
            )

        def decorate(function: Callable[[Argument], Result]) -> Handler[Argument, Result]:
            spec = HandlerSpec.of(
                function, _name_of(function, name, r), concurrency, retry, batch, linger, by
            )
            options = None
            if r.has_history:
                from meshfold_mesh.consumers.options import ConsumerOptions

                options = ConsumerOptions.of(
                    spec.name,
                    retry=spec.retry,
                    since=since,
                    failover=failover,
                    partitions=partitions,
                    lease=lease,
                )
            run = self._declare(
                f"the handler {spec.name}", lambda session: self._run_handler(session, r, spec, options)
            )
            return Handler(function, spec.name, run, self._reply)

        return cast("_OnDecorator[Any, Any]", decorate)


def _name_of(function: object, given: str | None, route: Route[Any]) -> str:
    """Return the name of a handler. It does not depend on the other handlers, or on their order."""
    if given is not None and "{route}" not in str(given):
        return given
    own = str(getattr(function, "__name__", "<lambda>"))
    text = (given or ("on/{route}" if own == "<lambda>" else own)).replace("{route}", route.text)
    if not route.has_history:
        return text
    from meshfold_mesh.member.consumer_names import default_name

    return default_name(text)
