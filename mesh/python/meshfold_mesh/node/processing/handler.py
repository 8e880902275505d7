"""`Handler`, the consumer that `Node.on` and `Node.serve` create from a function,
and their decorator types.
"""

from collections.abc import Awaitable, Callable, Coroutine
from typing import (
    TYPE_CHECKING,
    Any,
    Protocol,
    Self,
    TypedDict,
    overload,
)

from meshfold_core.durations import Duration, to_seconds
from meshfold_core.model.failure_policy import Retry
from meshfold_core.model.position import Position
from meshfold_core.model.route import Route
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.base.supervised import State
from meshfold_mesh.consumers.consumer import Consumer, TaskStatus
from meshfold_mesh.live import Bridge

if TYPE_CHECKING:
    from meshfold_mesh.base.partition_key import Key

__all__ = ("Handler", "OnDecorator", "OnOptions", "ServeDecorator", "handler_name")


class Handler[Argument, Result](Consumer):
    """A `Consumer` that runs a function for events or calls. `Node.on` and `Node.serve` return one.

    Calling the handler calls the function directly, which is useful in unit tests. Only the handler of a
    route with `retention` has tasks and a checkpoint. Until the node is entered, you can only call the
    handler and read its `name`. Its other members raise `WiringError`.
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
        """The numbers of events that were `handled`, are `waiting` or are in `dead_letters`, and of calls
        that have `failed`.

        On a route with `retention`, `handled`, `failed` and the counters of `Consumer` survive restarts.
        `dropped` counts the events that this process did not deliver, by reason. On a live route, `discarded`
        counts the events that would have become dead letters on a durable one. For `serve`, the counters are
        the calls that were `handled`, `cancelled` or `declined`, have `failed`, or are `waiting` for their
        response.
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
        """Wait until the handler is receiving events or, with failover, until any node runs it.

        The parameter and the errors are those of `Consumer.ready`.
        """
        return self._reply(self._wait_ready(to_seconds(timeout, "timeout")))

    async def _wait_ready(self, timeout_s: float) -> Self:
        await self._run.ready(timeout_s)
        return self

    def close(self) -> Reply[None]:
        """Stop handling events.

        Calls in progress may finish within the setting `shutdown_timeout`, and then the offset is committed.
        It is idempotent.
        """
        return self._run.close()


class OnDecorator[Values, Events](Protocol):
    """The decorator that `Node.on` returns. It accepts a function of values, or a function of events."""

    @overload
    def __call__[Result](self, function: Callable[[Values], Result], /) -> Handler[Values, Result]: ...

    @overload
    def __call__[Result](self, function: Callable[[Events], Result], /) -> Handler[Events, Result]: ...


class ServeDecorator[Argument, Result](Protocol):
    """The decorator that `Node.serve` returns. It accepts a function from the request to the response."""

    @overload
    def __call__(
        self, function: Callable[[Argument], Awaitable[Result]], /
    ) -> Handler[Argument, Awaitable[Result]]: ...

    @overload
    def __call__(self, function: Callable[[Argument], Result], /) -> Handler[Argument, Result]: ...


class OnOptions(TypedDict, total=False):
    """The options of `Node.on` that its overloads have in common."""

    concurrency: int
    retry: Retry | None
    linger: Duration | None
    name: str | None
    since: Position | None
    failover: bool
    partitions: int | None
    key_by: Key
    key_version: int
    lease: Duration
    provisional: bool
    corrections: bool | None


def handler_name(function: object, given: str | None, route: Route[Any]) -> str:
    """Return the name of a handler. It identifies the offset, so it must not depend on other handlers."""
    if given is not None and "{route}" not in str(given):
        return given
    own = str(getattr(function, "__name__", "<lambda>"))
    text = (given or ("on/{route}" if own == "<lambda>" else own)).replace("{route}", route.text)
    if not route.has_history:
        return text
    from meshfold_mesh.member.consumer_names import default_name

    return default_name(text)
