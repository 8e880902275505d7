"""Queued observers: each is called on its own thread, in order."""

import threading
import weakref
from collections.abc import Callable, Sequence
from contextvars import copy_context
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

from meshfold_core.errors import WiringError
from meshfold_core.kernel.columns import take_columns
from meshfold_core.kernel.failures import report_failure
from meshfold_native import refuse_coroutine, this_thread, work_for

if TYPE_CHECKING:
    from meshfold_core.model.route import Route
    from meshfold_native import GraphBase, Queue

__all__ = ("Dispatcher", "in_loop")

TAKE_MAX = 1024


class Dispatcher:
    """Calls an observer with the events in its queue.

    The graph holds a reference to the dispatcher. The thread holds one only while it is delivering, so
    garbage-collecting a graph also releases its observers and their threads.

    :param batch: call the observer with a list of the waiting events
    :param columns_of: call the observer with the columns of this route
    """

    def __init__(
        self, call: Callable[[Any], Any], *, batch: bool = False, columns_of: Route[Any] | None = None
    ) -> None:
        self._call = call
        self._batch = batch
        self._columns_of = columns_of
        # SimpleQueue.put is reentrant: it may be called from a finalizer during another `put`.
        self._signal: SimpleQueue[None] = SimpleQueue()
        #: identifies the call in progress, if any
        self.current_call: object = None
        self._place: tuple[GraphBase, Queue] | None = None

    def __call__(self) -> None:
        """Wake the thread: an event waits, or the queue was closed."""
        self._signal.put(None)

    def start(self, graph: GraphBase, queue: Queue) -> None:
        """Start the thread."""
        self._place = graph, queue
        signal = self._signal
        held = weakref.ref(self, lambda _: signal.put(None))
        threading.Thread(target=_run, args=(signal, held), name="meshfold observer", daemon=True).start()

    def work(self) -> bool:
        """Call the observer with all waiting events. Return False if no more can arrive."""
        if self._place is None:
            return False
        graph, queue = self._place
        while items := self._take(queue):
            for item in items:
                context = self.current_call = copy_context()
                try:
                    refuse_coroutine(context.run(self._call, item))
                except Exception as error:  # noqa: BLE001 - a failing observer is isolated
                    report_failure(graph, queue.edge, error)
                finally:
                    self.current_call = None
        return queue.open

    def _take(self, queue: Queue) -> Sequence[Any]:
        """Return the waiting events in the form that the observer expects."""
        if self._columns_of is not None:
            columns = take_columns(queue, self._columns_of)
            return [] if columns is None else [columns]
        taken = queue.take(TAKE_MAX)
        return [taken] if self._batch and taken else taken


def _run(signal: SimpleQueue[None], held: weakref.ref[Dispatcher]) -> None:
    more = True
    while more:
        signal.get()
        dispatcher = held()
        more = dispatcher is not None and dispatcher.work()
        # A reference during the wait would keep the graph alive.
        del dispatcher


def in_loop(graph: GraphBase, fn: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wrap an async observer so that it runs in the current event loop, one event at a time.

    The dispatcher's thread calls the wrapper.

    :raises WiringError: if no event loop is running
    """
    import asyncio

    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        raise WiringError(
            "an async observer needs a running event loop",
            fix="attach it inside an async function",
            item="observer",
        ) from None

    async def work(event: Any, thread: int) -> None:
        work_for(graph, thread)
        refuse_coroutine(await fn(event))

    def call(event: Any) -> None:
        working = work(event, this_thread())
        try:
            future = asyncio.run_coroutine_threadsafe(working, loop)
        except RuntimeError:
            working.close()  # the loop was closed
            raise
        future.result()

    return call
