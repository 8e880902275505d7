"""Follows a signal from block to block, and cuts it into windows."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from typing import Any

import numpy
import scipy.signal

from meshfold_core.actors.ports import In
from meshfold_core.actors.tick import Tick
from meshfold_library.parameters import check_size
from meshfold_library.records import Array, Signal
from meshfold_library.stateful import Past, Stateful

__all__ = ("OnSignal", "channel_of", "dsp", "require_finite", "windows_of")

#: It has no annotations, and type checkers infer wrong ones from its defaults.
dsp: Any = scipy.signal


class OnSignal(Stateful, ABC):
    """A template that remembers the past of the signal on its input."""

    in_ = In(Signal)

    def run(self, tick: Tick[None]) -> None:
        """Process a block. One with NaN or an infinity fails, so it never enters the memory,
        and leaves a gap.
        """
        event = tick.event(self.in_)
        signal = event.value
        count, channels = signal.samples.shape
        if count and channels:
            require_finite(signal.samples)
            span = (signal.index, signal.index + count)
            past = self.recall(tick, event, (signal.rate, channels), span, self.reach(signal.rate))
            self.process(tick, signal, past)
        tick.done()

    @abstractmethod
    def reach(self, rate: float) -> int:
        """Return for how many samples a sample has an effect on the results."""

    @abstractmethod
    def process(self, tick: Tick[Any], signal: Signal, past: Past) -> None:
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
    """Return the complete windows as (windows, channels, size), the samples to keep,
    and how many the old `rest` had.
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
