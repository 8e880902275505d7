"""Catches a reader up with a producer: first the retained values, then the live frames.

Frames that arrive before the retained values are buffered, so that newer events are not delivered first. If
the producer does not respond, the events of its next frame get the taint DELIVERY_DROPPED, and the query is
retried. After a loss, the newest values are fetched again. They may arrive after newer events of other keys,
so they get the taint ORDER_KEYED.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

import msgspec

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import DecodeError, FrameRejected, MeshfoldError, SchemaMismatch, TaintExceeded
from meshfold_core.logs import get_logger
from meshfold_core.model.registry import Taint
from meshfold_mesh.live.retained_client import RetainedValues
from meshfold_security import Opened

__all__ = ("CatchUp", "Producer")

#: Limits on the frames that wait for one producer's retained values. When a limit is reached, the reader
#: starts without the values.
FRAMES_MAX: Final = 1024
BYTES_MAX: Final = 16 * 1024 * 1024
#: Seconds between two queries to one producer.
RETRY_S: Final = 1.0
#: Maximum number of tracked incarnations, which is the same as in an inlet.
INCARNATIONS_MAX: Final = 256

_log = get_logger("meshfold.mesh")


class Producer(NamedTuple):
    """One incarnation of a producer."""

    tag: bytes
    incarnation: bytes


class _State(msgspec.Struct):
    #: Frames that wait for the retained values. None once frames are delivered as they arrive.
    waiting: deque[Opened] | None = msgspec.field(default_factory=deque[Opened])
    size_bytes: int = 0
    #: Retained values above this sequence number may be missing. None if nothing is missing.
    missing_after: int | None = None
    #: whether the events of the next frame get the taint DELIVERY_DROPPED
    taints_next: bool = False
    asking: bool = False
    asked_s: float = 0.0


class CatchUp:
    """Catches up with the producers of one route. Call every method in the node's event loop."""

    def __init__(
        self,
        route: str,
        scope: Scope,
        *,
        fetch: Callable[[bytes, int], Awaitable[RetainedValues]],
        push_retained: Callable[[Producer, RetainedValues, int, Sequence[Taint]], None],
        push: Callable[[Opened, Sequence[Taint]], None],
        on_following: Callable[[Producer], None],
        reject: Callable[[str, str], None],
    ) -> None:
        """Start with no known producers.

        :param fetch: fetches a producer's retained values above a sequence number
        :param push_retained: delivers those values; the integer is the first sequence number that the reader
            counts
        :param push: delivers a frame
        :param on_following: called once the frames of a producer are delivered as they arrive
        """
        self._route = route
        self._fetch = fetch
        self._push_retained = push_retained
        self._push = push
        self._on_following = on_following
        self._reject = reject
        self._producers: dict[Producer, _State] = {}
        self._subscribed = asyncio.Event()
        self._scope = scope
        #: Number of queries that received no response.
        self.unanswered = 0

    def subscribed(self) -> None:
        """Record that the server has registered the subscription.

        Frames that are published from now on will arrive, so producers can be queried.
        """
        self._subscribed.set()

    def received(self, producer: Producer, opened: Opened) -> None:
        """Deliver a frame, or buffer it until its producer's retained values have arrived."""
        state = self._producers.get(producer) or self._begin(producer)
        if state.waiting is None:
            tainted = state.taints_next
            state.taints_next = False
            self._push(opened, (Taint.DELIVERY_DROPPED,) if tainted else ())
            return
        state.waiting.append(opened)
        state.size_bytes += len(opened.meta) + len(opened.payload or b"")
        if len(state.waiting) >= FRAMES_MAX or state.size_bytes >= BYTES_MAX:
            self._follow(producer, state, missing_after=0)

    def heartbeat(self, producer: Producer) -> None:
        """Start catching up with a producer that is alive, or query it again for missing values."""
        state = self._producers.get(producer)
        if state is None:
            self._begin(producer)
            return
        missing = state.missing_after is not None and state.waiting is None and not state.asking
        if missing and asyncio.get_running_loop().time() - state.asked_s >= RETRY_S:
            self._ask(producer, state)

    def follows(self, producer: Producer) -> bool:
        """Whether the frames of a producer are delivered as they arrive."""
        state = self._producers.get(producer)
        return state is not None and state.waiting is None

    def complete(self, producer: Producer) -> bool:
        """Return whether nothing remains to be fetched from a producer."""
        state = self._producers.get(producer)
        return (
            state is not None and state.waiting is None and state.missing_after is None and not state.asking
        )

    def lost(self, producer: Producer, after: int) -> None:
        """Record that events after this number were lost. One of them may have been the newest of its key."""
        state = self._producers.get(producer)
        if state is not None:
            known = state.missing_after
            state.missing_after = after if known is None else min(known, after)

    def ended(self, producer: Producer) -> None:
        """Stop querying a producer, because its incarnation has ended."""
        state = self._producers.get(producer)
        if state is not None:
            if state.waiting is not None:
                self._follow(producer, state, missing_after=None)
            state.missing_after = None

    def _begin(self, producer: Producer) -> _State:
        if len(self._producers) >= INCARNATIONS_MAX:
            del self._producers[next(iter(self._producers))]
        state = self._producers[producer] = _State()
        self._ask(producer, state)
        return state

    def _ask(self, producer: Producer, state: _State) -> None:
        state.asking = True
        state.asked_s = asyncio.get_running_loop().time()
        self._scope.isolate(f"catching up with {self._route}", self._catch_up(producer, state))

    async def _catch_up(self, producer: Producer, state: _State) -> None:
        await self._subscribed.wait()
        after = state.missing_after or 0
        state.missing_after = None
        try:
            retained = await self._fetch(producer.tag, after)
            if retained.incarnation == producer.incarnation:
                self._take(producer, state, retained)
        except (DecodeError, FrameRejected, SchemaMismatch, TaintExceeded) as error:
            self._reject(error.reason if isinstance(error, FrameRejected) else "batch", self._route)
            _log.warning("%s: the retained values cannot be used: %s", self._route, error)
            self._follow(producer, state, missing_after=None)
        except MeshfoldError as error:
            self.unanswered += 1
            _log.info("%s: the owner did not send its retained values: %s", self._route, error)
            self._follow(producer, state, missing_after=after)
        else:
            self._follow(producer, state, missing_after=None)
        finally:
            state.asking = False

    def _take(self, producer: Producer, state: _State, retained: RetainedValues) -> None:
        if state.waiting is None:
            self._push_retained(producer, retained, retained.next_seq, (Taint.ORDER_KEYED,))
            return
        next_seq = retained.next_seq
        if state.waiting:
            next_seq = min(next_seq, state.waiting[0].header.first_seq)
            # Later events are in the buffered frames.
            retained.events = [event for event in retained.events if event.seq < next_seq]
        self._push_retained(producer, retained, next_seq, ())

    def _follow(self, producer: Producer, state: _State, *, missing_after: int | None) -> None:
        """Deliver the waiting frames, and later ones as they arrive."""
        if missing_after is not None:
            self.lost(producer, missing_after)
        if state.waiting is None:
            return
        state.taints_next = missing_after is not None
        waiting = state.waiting
        state.waiting = None
        for opened in waiting:
            self.received(producer, opened)
        self._on_following(producer)
