"""Keyed state for user functions, with event-time timers and expiry.

State and timers live in Python. The engine tracks the watermark and the lineage of each key, and calls for a
key when it is due (`core/src/operator/user_state.rs`).

Invariants:

- Timers fire in order of time and then key, and before any value that is later than the key's watermark.
- A call works on a copy of its key's value. If it raises, it changes no value or timer, and emits nothing.
- A failed timer is kept and retried. Later timers of the same key wait for it, but other keys and values do
  not. After a savepoint the timer is removed instead, because the consumer retries the whole step.
- A key with a timer does not expire. Only `keys_max` evicts it.

If the states were bytes in the engine, each call would decode and encode one. An expiry by the wall clock
would give other results in a replay.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final, Self, TypeAlias

from meshfold_core.concurrency.async_functions import reject_async
from meshfold_core.durations import Instant, instant_ns
from meshfold_core.errors import WiringError
from meshfold_core.operators.layers import Piece
from meshfold_core.operators.stage import Fold, Stateful, working_copy
from meshfold_core.text import encodable
from meshfold_native import describe_key, refuse_coroutine, split_key

__all__ = ("KeyState", "Process", "filter_as_process", "scan_as_process")


#: The kinds of rows, as in `user_state.rs`.
_TAKEN: Final = 0
_RESULT: Final = 1
_FORGOTTEN: Final = 2
_FAILED: Final = 3
_TIMER_FAILED: Final = 4
_DUE: Final = 5
_FIRED: Final = 6
#: The minimum backoff, in event time, before a failed timer is retried.
_PAUSE_MIN_NS: Final = 10**9
#: The watermark at the end of the input.
_END: Final = (1 << 63) - 1

#: A kind, a key, an event time and a value.
_Row: TypeAlias = tuple[int, str | None, int, Any]
#: The value of a key, the time of its latest event, and its timers in order.
_Entry: TypeAlias = tuple[Any, int, tuple[int, ...]]


class KeyState[S]:
    """The state of one key, as passed to the functions of `Pipeline.process`.

    It is valid only during that call.

    >>> def changes(state: KeyState[float], value: float):
    ...     yield value - state.value
    ...     state.value = value
    >>> with graph.pipe(celsius).process(changes, 0.0).stream() as results:
    ...     numbers = graph.publish_many(celsius, [20.0, 5.0, 21.5], keys=["north", "south", "north"])
    ...     list(results.blocking(timeout=0))
    [20.0, 5.0, 1.5]
    """

    __slots__ = ("_earliest", "_is_cleared", "_timers", "device", "key", "time", "value", "watermark")

    def __init__(
        self,
        full_key: str | None,
        value: S,
        time: int,
        watermark: int | None,
        timers: tuple[int, ...],
        earliest: int,
    ) -> None:
        device, key = split_key(full_key)
        #: the device. None for events without one
        self.device = device
        #: the key. None for events without one
        self.key = key
        #: the state value of the key. Assign to it, or mutate it in place
        self.value = value
        #: the time of the event or of the timer, in ns
        self.time = time
        #: the watermark of the key in ns, or None if it is not known yet. An event at or before it is late
        self.watermark = watermark
        self._timers = timers
        self._earliest = earliest
        self._is_cleared = False

    @property
    def timers(self) -> tuple[int, ...]:
        """The times of the key's timers in ns, earliest first."""
        return self._timers

    def set_timer(self, time: Instant) -> None:
        """Schedule a call to `on_timer` for when the watermark reaches this event time.

        A key has at most one timer for each time.

        :raises WiringError: if there is no `on_timer`, or if a timer sets one that is not later than itself
        """
        time = instant_ns(time, "timer")
        if not self._earliest <= time < _END:
            fix = (
                "pass `on_timer` to process()" if self._earliest == _END else "use a time after `state.time`"
            )
            raise WiringError(f"a timer cannot be set for {time!r}", fix=fix, item="timer")
        if time not in self._timers:
            self._timers = tuple(sorted((*self._timers, time)))

    def cancel_timer(self, time: Instant | None = None) -> None:
        """Cancel the timer for this time, if there is one. With None, cancel all timers of the key."""
        ns = None if time is None else instant_ns(time, "timer")
        self._timers = tuple(timer for timer in self._timers if ns not in (None, timer))

    def clear(self) -> None:
        """Delete the key, including its value and timers, once the function returns."""
        self._is_cleared = True


class Process(Fold):
    """Calls the functions of `Pipeline.process`.

    :param expire_ns: None: states do not expire
    """

    def __init__(
        self,
        on_value: Callable[[KeyState[Any], Any], Iterable[Any] | None],
        initial: Any,
        on_timer: Callable[[KeyState[Any]], Iterable[Any] | None] | None,
        expire_ns: int | None,
    ) -> None:
        super().__init__(on_value, initial)
        if on_timer is not None:
            reject_async(on_timer)
        self._on_timer = on_timer
        self._expire_ns = expire_ns
        #: for each key with a failed timer: the timer, and the watermark of its next retry
        self._retries: dict[str | None, tuple[int, int]] = {}
        self._raised: dict[str, BaseException | None] = {}

    def fresh(self) -> Self:
        """Return the same functions without states."""
        return type(self)(self._step, self._initial, self._on_timer, self._expire_ns)

    def load(self, *pieces: Piece) -> None:
        """See `Fold.load`."""
        super().load(*pieces)
        self._retries.clear()

    def savepoint(self, raised: dict[str, BaseException | None]) -> None:
        """See `Fold.savepoint`."""
        super().savepoint(raised)
        self._raised = raised

    def __call__(
        self,
        key: str | None,
        value: Any,
        time: int | None,
        watermark: int | None,
        until: int | None,
        due: int,
    ) -> tuple[_Row, ...]:
        """Act on the timers and the expiry of a key up to `until`, and then on a value if there is a `time`.

        Without a time and a watermark, the engine has evicted the key.

        :param due: the watermark at which the engine will call for this key again
        """
        rows: list[_Row] = []
        if time is None and watermark is None:
            self._forget(key, rows)
            return tuple(rows)
        if watermark == _END:
            self._end(rows)
            return tuple(rows)
        if until is not None and watermark is not None:
            self._advance(key, until, watermark, rows)
        if time is not None:
            self._take(key, value, time, watermark, rows)
        if key in self._states and (next_due := self._due_of(key)) < due:
            rows.append((_DUE, key, next_due, None))
        return tuple(rows)

    def _take(self, key: str | None, value: Any, time: int, watermark: int | None, rows: list[_Row]) -> None:
        entry: _Entry | None = self._states.get(key)
        # The watermark may be held back, but that must not decide whether a state has expired.
        if entry is not None and not entry[2] and self._due_of(key) < time:
            self._forget(key, rows)
            entry = None
        kept, latest, timers = entry or (self._initial, time, ())
        state = KeyState(key, kept, time, watermark, timers, -_END if self._on_timer else _END)
        try:
            results = _results(self._step, state, value)
        except Exception as error:  # noqa: BLE001 - counted as a failure; the other keys continue
            rows.append((_FAILED, key, time, self._reason(error)))
        else:
            rows.append((_TAKEN, key, time, None))
            self._keep(key, state, max(latest, time), results, rows)

    def _fire(self, key: str | None, time: int, watermark: int, rows: list[_Row]) -> None:
        kept, latest, timers = self._states[key]
        others = tuple(timer for timer in timers if timer != time)
        state = KeyState(key, kept, time, watermark, others, time + 1)
        rows.append((_FIRED, key, time, None))
        try:
            # An earlier version of the program may have set the timer.
            results = [] if self._on_timer is None else _results(self._on_timer, state)
        except Exception as error:  # noqa: BLE001 - counted as a failure; the other keys continue
            why = self._reason(error)
            if self._undo is None:
                why += (
                    f" (in the timer of {'key None' if key is None else describe_key(key)} for time {time})"
                )
                self._retries[key] = time, watermark + max(watermark - time, _PAUSE_MIN_NS)
            else:
                self._set(key, (kept, latest, others))
            rows.append((_TIMER_FAILED, key, time, why))
        else:
            self._retries.pop(key, None)
            self._keep(key, state, latest, results, rows)

    def _reason(self, error: Exception) -> str:
        why = encodable(f"{type(error).__name__}: {error}")
        if self._undo is not None:
            self._raised.setdefault(why, error)
        return why

    def _keep(
        self, key: str | None, state: KeyState[Any], latest: int, results: list[Any], rows: list[_Row]
    ) -> None:
        rows += [(_RESULT, key, state.time, result) for result in results]
        if state._is_cleared:  # pyright: ignore[reportPrivateUsage]
            self._forget(key, rows)
        else:
            self._set(key, (state.value, latest, state.timers))

    def _forget(self, key: str | None, rows: list[_Row], expiry_ns: int = -_END) -> None:
        self._remove(key)
        self._retries.pop(key, None)
        rows.append((_FORGOTTEN, key, expiry_ns, None))

    def _due_of(self, key: str | None) -> int:
        """Return when a key's first timer is due, or else its expiry."""
        entry: _Entry = self._states[key]
        _, latest, timers = entry
        if timers:
            failed, next_try = self._retries.get(key, (None, 0))
            return next_try if failed == timers[0] else timers[0]
        return _END if self._expire_ns is None else min(latest + self._expire_ns, _END)

    def _advance(self, key: str | None, until: int, watermark: int, rows: list[_Row]) -> None:
        while key in self._states and self._due_of(key) <= until:
            if timers := self._states[key][2]:
                self._fire(key, timers[0], watermark, rows)
            else:
                self._forget(key, rows, self._due_of(key))

    def _end(self, rows: list[_Row]) -> None:
        """Fire all current timers. New or failed timers are dropped, to avoid an endless loop."""
        timers = [(time, key) for key, (_, _, times) in self._states.items() for time in times]
        for time, key in sorted(timers, key=lambda timer: (timer[0], timer[1] or "")):
            if key in self._states and time in self._states[key][2]:
                self._fire(key, time, time, rows)
        for key, (kept, latest, _) in self._states.items():
            self._set(key, (kept, latest, ()))
        self._changed = None
        self._retries.clear()


def _results(function: Callable[..., Any], state: KeyState[Any], *arguments: Any) -> list[Any]:
    """Call a function with a copy of the state's value, and return what it returns or yields."""
    state.value = working_copy(state.value)
    results = function(state, *arguments)
    if results is None:
        return []
    refuse_coroutine(results)
    if isinstance(results, str | bytes | dict):
        raise TypeError(f"yield the results, or return a list of them, not a {type(results).__name__}")
    return list(results)


def filter_as_process(f: Stateful) -> Callable[[KeyState[Any], Any], list[Any]]:
    """Return the function of a `process` whose state has the attributes of a filter."""

    def passing(state: KeyState[Any], value: Any) -> list[Any]:
        own = f.fresh()
        vars(own).update(state.value)
        passes = own(value)
        state.value = vars(own)
        return [value] if passes else []

    return passing


def scan_as_process(
    step: Callable[[Any, Any], Any], *, with_result: bool
) -> Callable[[KeyState[Any], Any], list[Any]]:
    reject_async(step)

    def on_value(state: KeyState[Any], value: Any) -> list[Any]:
        result = step(state.value, value)
        if with_result:
            state.value, result = result
        else:
            state.value = result
        return [result]

    on_value.__qualname__ = getattr(step, "__qualname__", type(step).__name__)
    return on_value
