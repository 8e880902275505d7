"""Ticks: single invocations of an actor, with their inputs, state and outputs."""

import math
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from meshfold_actors.report import reason_of
from meshfold_actors.state import POOL_ITEMS, POOLS_MAX, Memory, Pool, copy_of
from meshfold_actors.streams.reader import TIMEOUT_S, ByteStream
from meshfold_actors.streams.writer import StreamWriter
from meshfold_core.durations import Duration, positive_ns, to_seconds
from meshfold_core.errors import Rejected, WiringError, WouldBlock
from meshfold_core.model.failure_policy import is_unfetched
from meshfold_native import TickBase

if TYPE_CHECKING:
    from meshfold_actors.effects import Effects
    from meshfold_actors.ports import In, Out
    from meshfold_core.model.problems import Problems

__all__ = ("Sender", "Tick", "TickOutcome")


#: How long `asend` keeps a thread of the loop's executor waiting, in seconds.
_WAIT_S: Final = 0.05


@dataclass(slots=True)
class TickOutcome:
    """The outcome of a tick, if it is more than a plain success.

    :param failure: why it failed
    :param late: an exception after `done`. The result stands
    :param timer: the delay until `on_timer` in ns. A negative value cancels the timer, and None leaves it
        unchanged
    :param is_rejected: whether the failure is a `Rejected`
    :param is_unfetched: whether the failure is that a lazy payload could not be fetched
    """

    failure: str | None = None
    late: str | None = None
    timer: int | None = None
    is_rejected: bool = False
    is_unfetched: bool = False


class Tick[S](TickBase):
    """One invocation of an actor, as passed to `Actor.run`. `tick[port]` is the value of an input.

    The effects of a tick are committed atomically when `run` returns: the emitted values are sent in order,
    the state is saved, and the inputs are acknowledged. If the tick fails, nothing is emitted and the state
    is rolled back.
    """

    __slots__ = ()

    def fetch[T](self, port: In[T] | str) -> T:
        """Return the value of an input, like `tick[port]`. Both fetch it first if its payload is lazy.

        An actor in a thread or a process waits for the fetch. In a pipeline, any other actor's tick ends
        here, and is repeated when the payload has arrived. In a node's own graph, such an actor cannot fetch
        from another node.

        :raises PayloadGone: if the payload is no longer there. The tick is not retried
        :raises TransportTimeout: if the producer does not respond. The tick is not retried
        :raises WiringError: in the same cases as `event`. See also `Payloads.open`
        """
        value: T = self.event(port).value
        return value

    # State

    @property
    def state(self) -> S:
        """The state of the actor, an instance of its class `State`.

        Changes are kept if the tick does not fail.

        :raises WiringError: if the tick has ended
        """
        if self._over:
            raise self._step.ended(self)
        state: S = (self._memory or self._remember()).state
        return state

    def pool(self, name: str, *, items_max: int = POOL_ITEMS) -> Pool:
        """Return a bounded mapping that is part of the state. It is created on first use.

        :param items_max: the maximum number of entries. Adding more raises `QueueFull`
        :raises WiringError: if the tick has ended, the actor has 64 other pools, or several of its ticks run
            concurrently
        """
        step = self._step
        if self._over:
            raise step.ended(self)
        memory = self._memory or self._remember()
        pool: Pool | None = memory.opened.get(name)
        if pool is None:
            pools = memory.pools
            if step.concurrent or (name not in pools and len(pools) >= POOLS_MAX):
                raise WiringError(
                    f"{step.name} cannot have the pool {name!r}",
                    fix=f"use at most {POOLS_MAX} pools, and run one tick at a time",
                    item=step.name,
                )
            entries = dict(pools.get(name, ()))
            memory.pools = {**pools, name: entries}
            pool = memory.opened[name] = Pool(f"{step.name}.{name}", entries, items_max)
        return pool

    def _remember(self) -> Memory:
        committed = self._step.memory
        self._memory = memory = Memory(copy_of(committed.state), committed.pools)
        return memory

    # Environment

    @property
    def effects(self) -> Effects | None:
        """The side effects that the network is allowed to have, or None if none are allowed."""
        return self._step.actor.effects

    @property
    def problems(self) -> Problems:
        """Where the actor reports its problems, which `meshfold status` shows.

        You may keep this object beyond the tick. A report persists even if the tick fails, and is cleared
        when the actor is removed or replaced. For an actor in a separate process, reports take effect when a
        tick ends.
        """
        return self._step.problems

    @property
    def now(self) -> int:
        """The wall-clock time of the graph, in ns."""
        return self._step.now()

    @property
    def stopping(self) -> bool:
        """Whether the actor is about to stop or be replaced.

        A tick that runs for a long time should then end.
        """
        return self._step.is_stopping()

    def wake_after(self, seconds: Duration | None) -> None:
        """Schedule `Actor.on_timer` to be called `seconds` after this tick completes.

        An actor has only one timer, which this call replaces.

        :param seconds: the delay on the graph's clock. None cancels the timer
        :raises WiringError: if the actor has no `on_timer`, the time is negative, or the tick has ended
        """
        seconds = None if seconds is None else to_seconds(seconds, "seconds")
        self._step.require_timer()
        self._ending().timer = -1 if seconds is None else positive_ns(seconds or 1e-9, "seconds")

    # Immediate sends

    def send[T](
        self, port: Out[T] | str, value: T, *, key: str | None = None, timeout: Duration | None = None
    ) -> None:
        """Send a value immediately, ahead of the values that the tick emits.

        If there is no credit, the call blocks while other threads run. The send is not undone if the tick
        fails. If the tick is retried, the values that it had already sent are tainted DELIVERY_DUPLICATED.
        Inline actors and `start` cannot block, so there this behaves like `emit`. It raises the same errors
        as `emit`.

        :param timeout: the longest wait, in seconds. None means no limit
        :raises WouldBlock: if there was no credit in that time; nothing was sent
        """
        timeout = None if timeout is None else to_seconds(timeout, "timeout")
        if self._over or not self._step.waits or self.method == "start":
            self.emit(port, value, key=key)
        else:
            self._step.send(self, (*self._step.encode(self, port, value), key), timeout)

    def try_send[T](self, port: Out[T] | str, value: T, *, key: str | None = None) -> None:
        """Send a value like `send`, but never wait.

        :raises WouldBlock: if there is no credit; nothing was sent
        """
        self.send(port, value, key=key, timeout=0)

    async def asend[T](
        self,
        port: Out[T] | str,
        value: T,
        *,
        key: str | None = None,
        timeout: Duration | None = None,  # noqa: ASYNC109 - the same parameters and errors as `send`
    ) -> None:
        """Send a value like `send`, and wait without blocking the event loop.

        If it is cancelled, nothing was sent.
        """
        timeout = None if timeout is None else to_seconds(timeout, "timeout")
        import asyncio

        end = math.inf if timeout is None else time.monotonic() + timeout
        while True:
            try:
                return self.try_send(port, value, key=key)
            except WouldBlock:
                if time.monotonic() >= end:
                    raise
            await asyncio.to_thread(self._step.credit, self, self._step.output(port), _WAIT_S)

    def credit(self, port: Out[Any] | str) -> int:
        """Return how many values can be sent on an output now without waiting.

        :raises WiringError: if the actor has no such output
        """
        return self._step.credit(self, self._step.output(port), 0) or 0

    def open(
        self, port: Out[ByteStream] | str, *, content_type: str | None = None, timeout: Duration = TIMEOUT_S
    ) -> StreamWriter:
        """Open a byte stream on an output.

        Close it during this tick, preferably by using `with`. A retried tick writes a new stream.

        :param content_type: a media type for the readers, such as `image/png`
        :param timeout: how long each frame waits for credit, in seconds
        :raises WiringError: if the output does not have the type `ByteStream`, in `start`,
            or if the tick has ended
        :raises QueueFull: if the tick has 64 open streams
        """
        timeout = to_seconds(timeout, "timeout")
        self._ending()
        writer: StreamWriter = self._step.open(self, port, content_type, timeout)
        return writer

    def sender[T](self, port: Out[T] | str) -> Sender[T]:
        """Return a thread-safe object that sends on an output outside of ticks, until the actor stops.

        Use it for sources that have their own thread or callback, and obtain it in `start`. `start` itself
        should use `emit`, because no credit is returned until it has finished.

        :raises WiringError: if there is no such output, or the actor has no `start` or runs in a process
        """
        self._step.require_queue()
        return Sender(self, port)

    # Completion

    def fail(self, reason: str) -> None:
        """Fail the tick. Nothing is emitted, and the state is rolled back.

        :raises WiringError: if the tick has already ended
        """
        self._ending().failure = reason_of(Failed(reason))
        self._over = True

    def _ending(self) -> TickOutcome:
        if self._over:
            raise self._step.ended(self)
        ending: TickOutcome = self._extras or TickOutcome()
        self._extras = ending
        return ending

    def end(self, error: BaseException | None) -> TickOutcome | None:
        """Called by the network when the actor's method has returned or raised.

        Return None if the tick is simply done.
        """
        if self._over and error is None and self._extras is None and not self._step.stored:
            return None
        ending: TickOutcome = self._extras or TickOutcome()
        if not self._over and error is None and self.method == "run":
            error = Failed("not resolved: run returned without tick.done or tick.fail")
        if error is not None and self._over:
            ending.late = reason_of(error)
        elif error is not None:
            ending.failure = reason_of(error)
            ending.is_rejected = isinstance(error, Rejected)
            ending.is_unfetched = is_unfetched(error)
        self._over = True
        if ending.failure is None and self._step.stored and self._memory is not None:
            try:
                self._memory.save(self._step.name)
            except WiringError as unsaved:
                ending.failure = reason_of(unsaved)
        return ending


class Failed(Exception):
    """The reason why an actor ended a tick with `fail`, or did not end it."""


class Sender[T]:
    """Sends on one output outside of ticks. Created by `Tick.sender`. Its events have no parents.

    It has no credit while the network is draining for shutdown.
    """

    def __init__(self, tick: Tick[Any], port: Out[T] | str) -> None:
        step = tick._step  # pyright: ignore[reportPrivateUsage] # a sender is a part of its tick
        self._step = step
        self._port = port
        self._output = step.output(port)
        self._tick = step.first_tick()

    def send(self, value: T, *, key: str | None = None, timeout: Duration | None = None) -> None:
        """Send a value. Without credit, wait for at most `timeout` seconds (None: no limit).

        :raises EncodeError: if the value does not match the type of the output
        :raises WouldBlock: if there was no credit in that time, or immediately inside an observer;
            nothing was sent
        :raises WiringError: if the actor has stopped
        """
        timeout = None if timeout is None else to_seconds(timeout, "timeout")
        self._step.send(self._tick, (*self._step.encode(self._tick, self._port, value), key), timeout)

    def try_send(self, value: T, *, key: str | None = None) -> None:
        """Send a value like `send`, but never wait."""
        self.send(value, key=key, timeout=0)

    def credit(self) -> int:
        """Return how many values can be sent now without waiting."""
        return self._step.credit(self._tick, self._output, 0) or 0
