"""Implements `silent_after` for the pipelines of a node.

A node that is offline, disconnected or lagging must not mistake that for the silence of a producer. On
durable inputs, each value therefore sets a timer for its key, measured from its arrival, and the timers
follow a watermark: the read time (see `consumers/pipelines/analysis/read_time.py`).
"""

from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from meshfold_core.model.clocks import SystemClock
from meshfold_core.operators.key_state import KeyState, Process
from meshfold_core.operators.pipeline import Pipeline
from meshfold_core.operators.stage import Port, Stage, computed
from meshfold_mesh.consumers.consumer import Consumer
from meshfold_mesh.consumers.pipelines.analysis.read_time import read_time_route

__all__ = ("NodePipeline",)

#: How often later stages learn of the read time, in ns. Each time may cost a checkpoint.
PROGRESS_NS: Final = 10 * 10**9


class NodePipeline[T](Pipeline[T, Consumer]):
    """The pipeline of `Node.pipe`."""

    def _detect_silence(self, duration_ns: int, *, state: bool) -> Pipeline[Any, Consumer]:
        inputs = (self._source, *(port.route for stage in self._stages for port in stage.ports))
        stored = [given for given in inputs if given.has_history]
        if not stored:
            return super()._detect_silence(duration_ns, state=state)
        read_time = (Port(1, read_time_route(stored)),)
        if state:
            return self.stage(Stage("silence", {"ns": duration_ns, "read_time": True}, read_time))
        timers = Process(partial(_hold, duration_ns), None, _report, None)
        clock = {"watermark": True, "pass_every": PROGRESS_NS}
        return self.stage(
            computed("time", _arrival, "time"),
            Stage("with_time", {"clock": clock}, read_time),
            computed("spread", timers, "silent_for"),
            Stage("key_results"),
        )


def _arrival(_: object) -> int:
    return SystemClock.wall_ns()


def _hold(duration_ns: int, state: KeyState[Any], value: object) -> None:
    state.value = value
    state.cancel_timer()
    state.set_timer(state.time + duration_ns)


def _report(state: KeyState[Any]) -> Iterator[Any]:
    yield state.value
    state.clear()
