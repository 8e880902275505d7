"""A context manager that runs a block of code as the leader of an election.

With `async with`, the block is cancelled as soon as the lease is lost, and `NotLeader` is raised. A plain
`with` block cannot be cancelled, so it should check `lease.valid` before each side effect. If the lease was
lost while the block ran, `NotLeader` is raised when the block ends.
"""

import asyncio
import contextlib
import inspect
from collections.abc import Callable, Coroutine, Generator, Iterable
from types import TracebackType
from typing import Any, Protocol

from meshfold_consensus.candidate import Candidate, Lease
from meshfold_consensus.fence import FencedSink
from meshfold_core.concurrency.blocking import reject_in_loop
from meshfold_core.errors import NotLeader, WiringError

__all__ = ("LeaderContext",)


class Pending(Protocol):
    """A call that runs in the event loop of a node."""

    def __await__(self) -> Generator[Any, None, Any]:
        """Wait for the result in any event loop."""
        ...

    def result(self, timeout: float | None = None) -> Any:
        """Wait for the result from code that runs outside an event loop."""
        ...


class LeaderContext:
    """A context manager that campaigns for leadership on entry and resigns on exit.

    `Election.lead` returns it. Entering it waits until this node is the leader and returns the `Lease`. It
    can be entered only once.
    """

    def __init__(
        self,
        candidate: Callable[[], Candidate],
        barrier: Iterable[FencedSink],
        run: Callable[[Coroutine[Any, Any, Any]], Pending],
    ) -> None:
        self._candidate = candidate
        self._barrier = tuple(barrier)
        self._run = run
        self._lease: Lease | None = None
        self._task: asyncio.Task[Any] | None = None
        self._cancelling = 0
        self._was_cancelled = False

    async def _begin(self, on_loss: Callable[[], None] | None) -> Lease:
        if self._lease is not None:
            raise WiringError(
                "this context manager was already entered",
                fix="call lead() again for each block",
                item="lead",
            )
        lease = self._lease = await self._candidate().campaign()
        try:
            for sink in self._barrier:
                admitted = await asyncio.to_thread(sink.admit, lease.token)
                if inspect.isawaitable(admitted):
                    await admitted
            lease.check()
        except BaseException:
            await lease.resign()
            raise
        if on_loss is not None:
            lease.on_loss(on_loss)
        return lease

    async def _end(self) -> bool:
        """Resign and return whether the lease lasted until now."""
        if self._lease is None:
            return True
        await self._lease.resign()
        return not self._lease.lost

    def _over(self) -> NotLeader:
        assert self._lease is not None
        token = self._lease.token
        return NotLeader(
            f"the lease {token} ended while the block was running",
            fix="call lead() again; fences reject any write that the block attempted with an outdated token",
            group=token.election,
            leader=None,
        )

    def _cancel(self) -> None:
        if self._task is not None:
            self._was_cancelled = True
            self._task.cancel()

    async def __aenter__(self) -> Lease:
        loop = asyncio.get_running_loop()

        def notify() -> None:
            # A RuntimeError means that the loop is closed, so there is no block left to cancel.
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(self._cancel)

        try:
            lease: Lease = await self._run(self._begin(notify))
        except asyncio.CancelledError:
            # The lease may have been granted just before the cancellation, so resign.
            await asyncio.shield(_finished(self._run(self._end())))
            raise
        self._task = asyncio.current_task()
        assert self._task is not None
        self._cancelling = self._task.cancelling()
        if lease.lost:
            self._task = None
            raise self._over()
        return lease

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        task = self._task
        self._task = None
        assert task is not None
        # As in asyncio.timeout: only a cancellation by this object becomes NotLeader.
        ours = self._was_cancelled and task.uncancel() <= self._cancelling
        lasted = await self._run(self._end())
        if ours and (kind is None or kind is asyncio.CancelledError):
            raise self._over() from error
        if kind is None and not lasted:
            raise self._over()

    def __enter__(self) -> Lease:
        reject_in_loop("`with`", "write `async with election.lead()`")
        lease: Lease = self._run(self._begin(None)).result()
        return lease

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self._run(self._end()).result() and kind is None:
            raise self._over()


async def _finished(pending: Pending) -> None:
    await pending
