"""The methods of `Pipeline` that act on the time between values."""

from typing import TYPE_CHECKING, Any, Literal, overload

from meshfold_core.durations import Duration, EventDuration, positive_ns
from meshfold_core.errors import WiringError
from meshfold_core.model.route import Route
from meshfold_core.operators.engine_spec import (
    expiring,
)
from meshfold_core.operators.methods.base import PipelineBase
from meshfold_core.operators.stage import Port, Stage, key_limit

if TYPE_CHECKING:
    from meshfold_core.operators.pipeline import Pipeline

__all__ = ("RateMethods",)


class RateMethods[T, End = Any](PipelineBase[T, End]):
    """Limits the rate of each key, and detects its silence."""

    def debounce(self, seconds: Duration) -> Pipeline[T, End]:
        """Emit the newest value of a key once no other value has arrived for `seconds`.

        The values that it supersedes are counted as `sampled`. On a durable input, time is event time, so
        that a backlog and a replay give the results of the live run. Otherwise it is the graph's clock.

        >>> clock = ManualClock()
        >>> graph = Graph(name="kiln", clock=clock)
        >>> operator = graph.pipe(celsius).debounce(0.5).into(mirror)
        >>> numbers = graph.publish_many(celsius, [20.0, 21.0])
        >>> graph.latest(mirror) is None
        True
        >>> clock.advance(0.5)
        >>> following = graph.advance()
        >>> graph.latest(mirror).value
        21.0

        :raises WiringError: if `seconds` is not above 0
        """
        return self.stage(Stage("debounce", {"ns": positive_ns(seconds, "debounce")}))

    @overload
    def silent_after(self, duration: Duration, *, state: Literal[False] = False) -> Pipeline[T, End]: ...

    @overload
    def silent_after(self, duration: Duration, *, state: Literal[True]) -> Pipeline[bool, End]: ...

    def silent_after(self, duration: Duration, *, state: bool = False) -> Pipeline[Any, End]:
        """Detect silence: emit a key's last value once it has had no new value for `duration`.

        Time is measured on the graph's clock. Each period of silence produces one result, which has the key
        and is timestamped at the moment the duration elapsed. A key that has never had a value is not
        reported, and a key's state is deleted once it has been reported. In `Node.pipe` on durable routes, a
        result is also held back until the node has read everything that was stored before its timestamp.

        >>> clock = ManualClock()
        >>> graph = Graph(name="kiln", clock=clock)
        >>> operator = graph.pipe(celsius).silent_after("30s").into(mirror)
        >>> numbers = graph.publish_many(celsius, [20.0, 21.0], keys=["north", "south"])
        >>> clock.advance(20)
        >>> event = graph.publish(celsius, 22.0, key="north")
        >>> clock.advance(20)
        >>> following = graph.advance()
        >>> graph.latest(mirror).key
        'south'

        :param state: emit whether the key is silent instead: False with its first value, True after
            `duration`, and False again with its next value. On a durable input, a silence also ends when the
            node that wrote the key last is retired. The stage keeps each key until then
        :raises WiringError: if `duration` is not above 0
        """
        return self._detect_silence(positive_ns(duration, "silent_after"), state=state)

    def _detect_silence(self, duration_ns: int, *, state: bool) -> Pipeline[Any, End]:
        return self.stage(Stage("silence" if state else "silent_for", {"ns": duration_ns}))

    def throttle(self, seconds: Duration) -> Pipeline[T, End]:
        """Pass a value, then discard further values of its key for `seconds`.

        Discarded values are counted as `sampled`. Time is measured as in `debounce`.

        >>> with graph.pipe(celsius).throttle(60.0).stream() as values:
        ...     numbers = graph.publish_many(celsius, [20.0, 21.0, 22.0])
        ...     list(values.blocking(timeout=0))
        [20.0]


        :raises WiringError: if `seconds` is not above 0
        """
        return self.stage(Stage("throttle", {"ns": positive_ns(seconds, "throttle")}))

    def sample(
        self,
        seconds: Duration | None = None,
        *,
        trigger: Route[Any] | None = None,
        keys_max: int | None = None,
        expire: EventDuration | None = None,
    ) -> Pipeline[T, End]:
        """Emit the newest value of each key periodically, or whenever `trigger` has an event.

        With `seconds`, the stage emits at every multiple of that interval, in the time that `debounce` uses.
        Each value is emitted at most once. A trigger with a key emits only the value of that key.

        >>> operator = graph.pipe(celsius).sample(trigger=ask).into(mirror)
        >>> events = graph.publish(celsius, 20.0), graph.publish(celsius, 21.0), graph.publish(ask, True)
        >>> graph.latest(mirror).value
        21.0

        :param keys_max: with `trigger`: the maximum number of keys whose value waits; see `map`. The value of
            an evicted key is dropped, and counted as `overflow_oldest`
        :param expire: with `trigger`: drop a value that has waited for this much event time, and count it as
            `expired`
        :raises WiringError: with both or neither of `seconds` and `trigger`, if `seconds` is not above 0 or
            is given with `keys_max` or `expire`, or if `keys_max` is below 1
        """
        if (seconds is None) == (trigger is None):
            raise WiringError(
                "sample() needs either an interval or a trigger",
                fix="pass exactly one of them",
                item="sample",
            )
        if trigger is not None:
            return self.stage(expiring(Stage("sample", key_limit(keys_max), (Port(1, trigger),)), expire))
        if expire is not None or keys_max is not None:
            item = "keys_max" if expire is None else "expire"
            raise WiringError("a periodic sample keeps no key", fix=f"remove {item}=", item=item)
        return self.stage(Stage("sample", {"ns": positive_ns(seconds or 0, "sample")}))
