"""Implements `silent_for` for the pipelines of a node.

A node that is offline, disconnected or lagging must not mistake that for the silence of a producer. On
durable inputs, each value therefore sets a timer for its key, measured from its arrival, and the timers
follow a watermark: the read time (see `consumers/pipelines/read_time.py`).
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, TypeVar

from meshfold_core.durations import Duration, positive_ns
from meshfold_core.model.clocks import SystemClock
from meshfold_core.operators.key_state import KeyState, Process
from meshfold_core.operators.pipeline import Pipeline
from meshfold_core.operators.stage import Port, Stage, computed
from meshfold_mesh.consumers.consumer import Consumer
from meshfold_mesh.consumers.pipelines.read_time import read_time_route

__all__ = ("NodePipeline",)

T = TypeVar("T")


class NodePipeline(Pipeline[T, Consumer]):
    """The pipeline of `Node.pipe`."""

    def silent_for(self, duration: Duration) -> Pipeline[T, Consumer]:
        """See `Pipeline.silent_for`."""
        inputs = (self._source, *(port.route for stage in self._stages for port in stage.ports))
        stored = [given for given in inputs if given.has_history]
        if not stored:
            return super().silent_for(duration)
        read_time = read_time_route(stored)
        timers = _Timers(partial(_hold, positive_ns(duration, "silent_for")), None, _report, None)
        # The first stage wraps each value in a pair, to distinguish it from the read times that enter at the
        # second stage.
        return self.stage(
            Stage("with_key"),
            Stage("with_key", ports=(Port(0, read_time),)),
            computed("spread", timers, "silent_for"),
            Stage("key_results"),
        )


class _Timers(Process):
    """A `Process` whose values are timestamped with their arrival, and whose watermark is the read time."""

    def __call__(
        self, key: str | None, value: Any, time: int | None = None, watermark: int | None = None
    ) -> tuple[int | None, Any]:
        if isinstance(value, int):
            return super().__call__(None, None, None, value)
        return super().__call__(key, value[1], SystemClock.wall_ns(), None)


def _hold(duration_ns: int, state: KeyState[Any], value: object) -> None:
    state.value = value
    state.cancel_timer()
    state.set_timer(state.time + duration_ns)


def _report(state: KeyState[Any]) -> Iterator[Any]:
    yield state.value
    state.clear()
