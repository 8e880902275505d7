"""Templates that compute measurements from a signal.

Their results are records, so expressions can read their fields.
"""

from typing import Any, ClassVar

import msgspec
import numpy
from scipy import ndimage

from meshfold_actors.ports import Out
from meshfold_actors.tick import Tick
from meshfold_library.parameters import Channel, Finite, Samples, Seconds, Settings
from meshfold_library.records import Signal
from meshfold_library.signal.blocks import SignalActor, channel_of, dsp, windows_of
from meshfold_library.stateful import StreamState

__all__ = ("Correlate", "Levels", "Peaks", "Silence")


class Level(msgspec.Struct):
    """The levels of a window."""

    time: int
    mean: float
    rms: float
    peak: float
    crest: float | None
    kurtosis: float | None


class Levels(SignalActor):
    """Emits `{time, mean, rms, peak, crest, kurtosis}` for every `size` samples of one `channel`.

    `time` is the time of the first sample, `peak` is the largest absolute value, and `crest` is the peak
    divided by the RMS. `kurtosis` uses Pearson's definition, which gives 3 for Gaussian noise. The kurtosis
    is null for a constant window, and the crest factor is null for a window of zeros.
    """

    out = Out(Level)
    example: ClassVar[dict[str, Any]] = {"size": 500}

    class Config(Settings, frozen=True):
        """The parameters."""

        size: Samples
        channel: Channel = 0

    def reach(self, rate: float) -> int:
        return int(self.config.size) - 1

    def process(self, tick: Tick[Any], signal: Signal, past: StreamState) -> None:
        size = self.config.size
        windows, past.memory, before = windows_of(
            channel_of(signal, self.config.channel), past.memory, size, size
        )
        for number, window in enumerate(windows[:, 0]):
            mean = float(window.sum()) / size
            rms = (float(window @ window) / size) ** 0.5
            peak = float(numpy.abs(window).max())
            squares = numpy.square(window - mean)
            variance = float(squares.sum()) / size
            varies = variance > (1e-12 * mean) ** 2 and variance**2 > 0
            kurtosis = float(squares @ squares) / size / variance**2 if varies else None
            time = signal.time_of(signal.index - before + number * size)
            past.emit(tick, self.out, Level(time, mean, rms, peak, peak / rms if rms else None, kurtosis))


class Peak(msgspec.Struct):
    """A peak."""

    time: int
    index: int
    height: float


class Peaks(SignalActor):
    """Detects the peaks in one `channel` that reach `height`, and emits `{time, index, height}` for each.

    A peak must be higher than the `distance` samples before it, and at least as high as the `distance`
    samples after it. It is emitted once those later samples have arrived.
    """

    out = Out(Peak)
    example: ClassVar[dict[str, Any]] = {"height": 0.5, "distance": 10}

    class Config(Settings, frozen=True):
        """The parameters."""

        height: Finite
        distance: Samples = 1
        channel: Channel = 0

    def reach(self, rate: float) -> int:
        return 2 * int(self.config.distance)

    def process(self, tick: Tick[Any], signal: Signal, past: StreamState) -> None:
        distance = self.config.distance
        samples = channel_of(signal, self.config.channel)[:, 0]
        joined = samples if past.memory is None else numpy.concatenate((past.memory, samples))
        past.memory = joined[-2 * distance :].copy()
        first = signal.index + len(samples) - len(joined) + distance
        high = numpy.flatnonzero(joined[distance:-distance] >= self.config.height)
        if not len(high):
            return
        joined = joined[high[0] : high[-1] + 2 * distance + 1]
        first += int(high[0])
        count = len(joined) - 2 * distance
        # The highest of the `distance` samples from each position.
        highest = ndimage.maximum_filter1d(joined, distance, origin=-(distance // 2))
        middle = joined[distance : distance + count]
        stands_out = (middle > highest[:count]) & (middle >= highest[distance + 1 : distance + 1 + count])
        for at in numpy.flatnonzero(stands_out & (middle >= self.config.height)).tolist():
            past.emit(tick, self.out, Peak(signal.time_of(first + at), first + at, float(middle[at])))


class Correlation(msgspec.Struct):
    """The best match of two channels."""

    time: int
    lag: float | None
    coefficient: float


class Correlate(SignalActor):
    """Cross-correlates two `channels`, and emits `{time, lag, coefficient}` for every `size` samples.

    `lag` is the delay of the second channel relative to the first at the best match, in seconds.
    `coefficient` ranges from -1 to 1. If either channel is constant, the coefficient is 0 and the lag is
    null.
    """

    out = Out(Correlation)
    example: ClassVar[dict[str, Any]] = {"size": 500}

    class Config(Settings, frozen=True):
        """The parameters."""

        size: Samples
        channels: tuple[Channel, Channel] = (0, 1)

    def reach(self, rate: float) -> int:
        return int(self.config.size) - 1

    def process(self, tick: Tick[Any], signal: Signal, past: StreamState) -> None:
        size = self.config.size
        channel_of(signal, max(self.config.channels))
        windows, past.memory, before = windows_of(signal.samples, past.memory, size, size)
        for number, window in enumerate(windows):
            first, second = (window[channel] - window[channel].mean() for channel in self.config.channels)
            time = signal.time_of(signal.index - before + number * size)
            scale = float(first @ first) ** 0.5 * float(second @ second) ** 0.5
            result = Correlation(time, None, 0.0)
            if scale:
                sums = dsp.correlate(second, first)
                best = int(numpy.abs(sums).argmax())
                result = Correlation(time, (best - size + 1) / signal.rate, float(sums[best]) / scale)
            past.emit(tick, self.out, result)


class SilenceChange(msgspec.Struct):
    """A change between sound and silence."""

    time: int
    silent: bool


class Silence(SignalActor):
    """Detects silence, and emits `{time, silent}` when it starts or ends.

    Silence starts when all channels have stayed below `level` for `duration`, and ends when any channel
    reaches that level. The first state is also emitted, at the start and after a gap. `time` is the time of
    the sample that caused the change.
    """

    out = Out(SilenceChange)
    example: ClassVar[dict[str, Any]] = {"level": 0.01, "duration": "200ms"}

    class Config(Settings, frozen=True):
        """The parameters."""

        level: Finite = 0.01
        duration: Seconds = 0.5

    def reach(self, rate: float) -> int:
        return max(round(float(self.config.duration) * rate), 1)

    def process(self, tick: Tick[Any], signal: Signal, past: StreamState) -> None:
        needed = self.reach(signal.rate)
        last_loud, silent = past.memory or (signal.index - 1, None)
        loud = numpy.flatnonzero(numpy.abs(signal.samples).max(axis=1) >= self.config.level) + signal.index
        marks = numpy.concatenate(([last_loud], loud, [past.end]))
        changes = [(int(loud[0]), False)] if len(loud) and loud[0] - last_loud <= needed else []
        for at in numpy.flatnonzero(numpy.diff(marks) > needed).tolist():
            changes.append((int(marks[at]) + needed, True))
            if at < len(loud):
                changes.append((int(loud[at]), False))
        for index, now_silent in changes:
            if now_silent != silent:
                past.emit(tick, self.out, SilenceChange(signal.time_of(index), now_silent))
                silent = now_silent
        past.memory = (int(marks[-2]), silent)
