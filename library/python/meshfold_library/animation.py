"""The `animation` family: keyframe interpolation, built on SciPy.

Playback state is checkpointed, so a profile resumes where it stopped after a restart.
"""

import functools
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Final, Literal

import numpy
from scipy import interpolate

from meshfold_actors.actor import Actor
from meshfold_actors.ports import In, Out, Var
from meshfold_actors.tick import Tick
from meshfold_library.parameters import Finite, Seconds, Settings

__all__ = ("Keyframes",)

#: If the timer is later than this, the actor was not running, in seconds.
_LATE_S: Final = 1.0


class Keyframes(Actor):
    """Interpolates between `keys`, which are pairs of a time in seconds and a number or list of numbers.

    The `easing` between two keys is `step`, `linear`, `ease` (at rest at each key), `smooth` (no overshoot)
    or `spline`. Before the first key and after the last, the value stays constant, unless `loop` repeats the
    sequence.

    An event on `time` emits the value at that time. An event on `play` starts playback at 0 and emits a value
    at the interval `every`, for example as a setpoint profile. Playback ends exactly on the last key and then
    emits on `done`. An event on `halt` stops it early.

    After a restart, playback resumes where it stopped, so the setpoint does not jump. The first value after
    the restart has the taint TIME_REPAIRED.
    """

    optional_inputs = ("time", "play", "halt")
    time = In(float)
    play = In[Any](Var("play"))
    halt = In[Any](Var("halt"))
    out = Out[Any](float)
    done = Out(bool)
    example: ClassVar[dict[str, Any]] = {"keys": [[0, 20], [600, 850], [900, 850]], "every": "1s"}

    class Config(Settings, frozen=True):
        """The parameters."""

        keys: tuple[tuple[Finite, Finite | tuple[Finite, ...]], ...]
        easing: Literal["step", "linear", "ease", "smooth", "spline"] = "linear"
        loop: bool = False
        every: Seconds = 0.1

        def __post_init__(self) -> None:
            times = [time for time, _ in self.keys]
            if len(times) < 2 or times != sorted(set(times)):
                raise ValueError("there must be at least two keys, with increasing times")
            if len({numpy.shape(value) for _, value in self.keys}) > 1:
                raise ValueError("all keys must have the same number of values")

    @dataclass
    class State:
        """The playback position in ns (None when stopped), and the graph's time at that position."""

        position: int | None = None
        at: int = 0

    def ports(self) -> Mapping[str, In[Any] | Out[Any]]:
        has_lists = isinstance(self.config.keys[0][1], tuple)
        return {**super().ports(), "out": Out(list[float]) if has_lists else self.out}

    @functools.cached_property
    def _curve(self) -> Callable[[float], Any]:
        times, values = (numpy.array(column) for column in zip(*self.config.keys, strict=True))
        curves: dict[str, Callable[[], Any]] = {
            "step": lambda: interpolate.make_interp_spline(times, values, k=0),
            "linear": lambda: interpolate.make_interp_spline(times, values, k=1),
            "ease": lambda: interpolate.CubicHermiteSpline(times, values, numpy.zeros_like(values)),
            "smooth": lambda: interpolate.PchipInterpolator(times, values),
            "spline": lambda: interpolate.CubicSpline(times, values, bc_type="natural"),
        }
        curve: Callable[[float], Any] = curves[self.config.easing]()
        return curve

    def _value(self, seconds: float) -> Any:
        first = self.config.keys[0][0]
        last, final = self.config.keys[-1]
        if not numpy.isfinite(seconds):
            raise ValueError(f"{seconds} is not a time")
        if self.config.loop:
            seconds = first + (seconds - first) % (last - first)
        return numpy.array(final).tolist() if seconds >= last else self._curve(max(seconds, first)).tolist()

    def start(self, tick: Tick[State]) -> None:
        """Resume playback if it was in progress."""
        tick.wake_after(self.config.every)

    def run(self, tick: Tick[State]) -> None:
        """Emit the value at a time, or begin or end playing."""
        if tick.port == "time":
            tick.emit("out", self._value(tick[self.time]))
        else:
            tick.state.position = 0 if tick.port == "play" else None
            tick.state.at = tick.now
            self.on_timer(tick)
        tick.done()

    def on_timer(self, tick: Tick[State]) -> None:
        """Emit the next value."""
        state = tick.state
        if state.position is None:
            return
        now = tick.now
        was_stopped = not 0 <= now - state.at <= (self.config.every + _LATE_S) * 1e9
        position: int = state.position + (round(self.config.every * 1e9) if was_stopped else now - state.at)
        state.position = position
        state.at = now
        tick.emit("out", self._value(position / 1e9), taints=["TIME_REPAIRED"] * was_stopped)
        left_s = self.config.keys[-1][0] - position / 1e9
        if self.config.loop or left_s > 0:
            tick.wake_after(
                self.config.every if self.config.loop else min(self.config.every, max(left_s, 1e-9))
            )
        else:
            state.position = None
            tick.emit(self.done, True)
