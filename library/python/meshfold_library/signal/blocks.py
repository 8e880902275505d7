"""Helpers for processing a signal block by block.

`SignalActor` carries state from one block to the next, and `windows_of` splits blocks into fixed-size
windows.
"""

import math
from abc import ABC, abstractmethod
from typing import Any

import numpy
import scipy.signal

from meshfold_actors.ports import In
from meshfold_actors.tick import Tick
from meshfold_library.parameters import check_size
from meshfold_library.records import Array, Signal
from meshfold_library.stateful import Stateful, StreamState

__all__ = ("SignalActor", "channel_of", "dsp", "require_finite", "windows_of")

#: It has no annotations, and type checkers infer wrong ones from its defaults.
dsp: Any = scipy.signal


class SignalActor(Stateful, ABC):
    """The base class of templates that keep state across the blocks of their input signal."""

    in_ = In(Signal)

    def run(self, tick: Tick[None]) -> None:
        """Process a block.

        A block that contains NaN or infinity fails and leaves a gap, so that it cannot corrupt the state.
        """
        event = tick.event(self.in_)
        signal = event.value
        count, channels = signal.samples.shape
        if count and channels:
            require_finite(signal.samples)
            span = (signal.index, signal.index + count)
            past = self.state_for(tick, event, (signal.rate, channels), span, self.reach(signal.rate))
            self.process(tick, signal, past)
        tick.done()

    @abstractmethod
    def reach(self, rate: float) -> int:
        """Return the number of later samples whose results one input sample can affect."""

    @abstractmethod
    def process(self, tick: Tick[Any], signal: Signal, past: StreamState) -> None:
        """Emit the results of a block that is not empty, and set `past.memory`."""


def require_finite(numbers: Array) -> None:
    """Raise `ValueError` if a number is NaN, or so large that its square is not finite."""
    if not math.isfinite(numpy.vdot(numbers, numbers).real):
        raise ValueError("the values have NaN, an infinity, or a number beyond 1e154")


def channel_of(signal: Signal, channel: int) -> Array:
    """Return one channel, with the shape (samples, 1)."""
    if channel >= signal.samples.shape[1]:
        raise ValueError(f"the signal has no channel {channel}; its first one is 0")
    return signal.samples[:, channel : channel + 1]


def windows_of(samples: Array, rest: Array | None, size: int, hop: int) -> tuple[Array, Array, int]:
    """Split samples into windows.

    Returns the complete windows with shape (windows, channels, size), the samples to carry over, and the
    length of the previous `rest`.
    """
    before = 0 if rest is None else len(rest)
    joined = (
        numpy.concatenate((rest, samples))
        if rest is not None and before
        else numpy.ascontiguousarray(samples)
    )
    count = max((len(joined) - size) // hop + 1, 0)
    channels = joined.shape[1]
    check_size(count * size * channels * joined.itemsize)
    if not count:
        return numpy.empty((0, channels, size)), joined.copy(), before
    step = channels * joined.itemsize
    windows = numpy.ndarray(
        (count, channels, size), joined.dtype, joined, 0, (step * hop, joined.itemsize, step)
    )
    return windows, joined[count * hop :].copy(), before
