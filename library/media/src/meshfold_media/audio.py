"""The `audio` family: effects for speech and music. Levels are in dB relative to an amplitude of 1."""

import math
from typing import Annotated, Any, Final, Literal, TypeAlias

import msgspec
import noisereduce
import numpy
import python_stretch
import scipy.signal
from msgspec.structs import replace

from meshfold.actors import In, Out, Tick
from meshfold.core import FullKey
from meshfold.library import Signal, SignalActor, StreamState
from meshfold_media.bases import Function
from meshfold_media.parameters import Positive, Ratio, Seconds, Settings, check_size
from meshfold_media.records import Array

Decibels: TypeAlias = Annotated[float, msgspec.Meta(ge=-160, le=160)]
Knee: TypeAlias = Annotated[float, msgspec.Meta(ge=0, le=60)]
Slope: TypeAlias = Annotated[float, msgspec.Meta(ge=1, le=1000)]
Semitones: TypeAlias = Annotated[float, msgspec.Meta(ge=-36, le=36)]
Factor: TypeAlias = Annotated[float, msgspec.Meta(ge=0.1, le=10)]
Window: TypeAlias = Annotated[int, msgspec.Meta(ge=256, le=16_384)]

_SILENCE_DB: Final = -200.0
#: The most that a gate attenuates.
_RANGE_DB: Final = 80.0
#: The windows before and after a sample that its noise reduction depends on.
_CONTEXT_STEPS: Final = 3
#: An exponential decay loses this much in one time constant.
_DECAY_DB: Final = 20 / math.log(10)


def _samples_of(signal: Signal) -> Array:
    if not signal.samples.size or not numpy.isfinite(signal.samples).all():
        raise ValueError("the signal is empty, or contains NaN or infinity")
    return signal.samples


def _slice(signal: Signal, start: int, end: int | None) -> Signal:
    index = signal.index + start
    time = None if signal.time is None else signal.time_of(index)
    return Signal(signal.samples[start:end].copy(), signal.rate, index, time)


def _check_audio(signal: Signal) -> None:
    """The libraries size their buffers by the sample rate and the channels."""
    if not 4000 <= signal.rate <= 384_000 or signal.samples.shape[1] > 64:
        raise ValueError("audio must have a sample rate from 4 to 384 kHz, and at most 64 channels")


class Dynamics(SignalActor):
    """A compressor, a limiter or a noise gate. All channels get the same gain.

    A `compressor` divides the level above `threshold_db` by `ratio`, with a soft knee of `knee_db`. A
    `limiter` acts immediately, so no sample exceeds the threshold. A `gate` multiplies the distance below the
    threshold by `ratio`, and attenuates by at most 80 dB. `gain_db` is applied afterwards.

    `attack` and `release` are time constants. With `above_hz`, only higher frequencies control the gain,
    which turns a compressor into a de-esser. The result does not depend on the block size.

    The gain curve follows Giannoulis, Massberg and Reiss, "Digital Dynamic Range Compressor Design" (2012).
    """

    out = Out(Signal)

    class Config(Settings, frozen=True):
        mode: Literal["compressor", "limiter", "gate"] = "compressor"
        threshold_db: Decibels = -20.0
        ratio: Slope = 4.0
        knee_db: Knee = 6.0
        attack: Seconds = 0.01
        release: Seconds = 0.1
        gain_db: Decibels = 0.0
        above_hz: Positive | None = None

    def reach(self, rate: float) -> int:
        return math.ceil(rate * float(self.config.attack + self.config.release) * -_SILENCE_DB / _DECAY_DB)

    def process(self, tick: Tick[Any], signal: Signal, past: StreamState) -> None:
        config = self.config
        control = signal.samples
        filter_state, last_level, last_gain = past.memory or (
            numpy.zeros((1, 2, control.shape[1])),
            _SILENCE_DB,
            0.0,
        )
        if config.above_hz is not None:
            sections = scipy.signal.butter(2, config.above_hz, "highpass", fs=signal.rate, output="sos")
            control, filter_state = scipy.signal.sosfilt(sections, control, axis=0, zi=filter_state)
        peaks = 20 * numpy.log10(numpy.maximum(numpy.abs(control).max(axis=1), 10 ** (_SILENCE_DB / 20)))
        # In dB the release is a straight line, so a running maximum gives the decaying peak level.
        decay = numpy.arange(1, len(peaks) + 1) * _DECAY_DB / (config.release * signal.rate)
        levels = numpy.maximum(numpy.maximum.accumulate(peaks + decay), last_level) - decay
        gains = self._gains_db(levels - config.threshold_db)
        if config.mode != "limiter":
            pole = math.exp(-1 / (config.attack * signal.rate))
            gains, _ = scipy.signal.lfilter([1 - pole], [1, -pole], gains, zi=[pole * last_gain])
        past.memory = (filter_state, float(levels[-1]), float(gains[-1]))
        samples = signal.samples * 10 ** ((gains[:, None] + config.gain_db) / 20)
        past.emit(tick, self.out, replace(signal, samples=samples))

    def _gains_db(self, excess: Array) -> Any:
        config = self.config
        if config.mode == "limiter":
            return -numpy.maximum(excess, 0)
        if config.mode == "gate":
            return numpy.clip(excess * (config.ratio - 1), -_RANGE_DB, 0)
        knee = max(config.knee_db, 1e-9)
        rounded = numpy.clip(excess + knee / 2, 0, knee) ** 2 / (2 * knee)
        return (1 / config.ratio - 1) * numpy.maximum(excess, rounded)


class Normalize(Function):
    """Scales a recording so that its `peak` or `rms` level is `level_db`. Silence is passed on unchanged.

    Each event is treated as a whole recording, because the gain depends on all of its samples. To level a
    continuous signal, use `audio.dynamics`.
    """

    in_ = In(Signal)
    out = Out(Signal)

    class Config(Settings, frozen=True):
        level_db: Decibels = -1.0
        measure: Literal["peak", "rms"] = "peak"

    def compute(self, tick: Tick[Any]) -> Signal:
        signal = tick[self.in_]
        if not (peak := numpy.abs(_samples_of(signal)).max()):
            return signal
        samples = signal.samples / peak
        if self.config.measure == "rms":
            samples /= numpy.sqrt(numpy.mean(samples**2))
        return replace(signal, samples=samples * 10 ** (self.config.level_db / 20))


class Denoise(SignalActor):
    """Removes steady background noise by spectral gating, with noisereduce.

    The start of each stream, for the duration `profile`, must contain only the noise. A stream that ends
    before that is passed on unchanged. `strength` is the fraction of the noise to remove, and `window` is the
    length of the Fourier transform in samples.

    The result does not depend on the block size, unless the noise is over 80 dB below the signal, where the
    library clips its levels. It lags by up to four windows, because the gate also looks at later samples. The
    rest is emitted at a gap, and when the network drains.
    """

    runs = "thread"
    out = Out(Signal)

    class Config(Settings, frozen=True):
        profile: Seconds = 0.5
        strength: Ratio = 1.0
        window: Window = 1024

    def reach(self, rate: float) -> int:
        return max(8 * int(self.config.window), math.ceil(self.config.profile * rate))

    def process(self, tick: Tick[Any], signal: Signal, past: StreamState) -> None:
        _check_audio(signal)
        needed = max(self.config.window, math.ceil(self.config.profile * signal.rate))
        check_size(needed * signal.samples[0].nbytes)
        # The buffer begins with samples that were already emitted, as context for the next ones.
        noise, buffer, emitted = past.memory or (None, replace(signal, samples=signal.samples[:0]), 0)
        buffer = replace(buffer, samples=numpy.concatenate((buffer.samples, signal.samples)))
        if noise is None and len(buffer.samples) >= needed:
            noise = buffer.samples[:needed].copy()
        past.memory = (noise, buffer, emitted)
        if noise is not None:
            self._emit(tick, past, (len(buffer.samples) // self._step - _CONTEXT_STEPS) * self._step)

    def before_reset(self, tick: Tick[Any], past: StreamState, key: FullKey) -> None:
        if past.memory is not None:
            self._emit(tick, past, len(past.memory[1].samples), key)

    def on_drain(self, tick: Tick[Any]) -> None:
        streams = self.streams(tick)
        for key in list(streams):
            self.before_reset(tick, streams[key], key)

    @property
    def _step(self) -> int:
        """Four hops of the transform. The buffer advances in these steps, so its windows stay aligned."""
        return int(self.config.window) // 4 * 4

    def _emit(self, tick: Tick[Any], past: StreamState, end: int, key: FullKey = None) -> None:
        noise, buffer, emitted = past.memory
        if end <= emitted:
            return
        result = buffer if noise is None else replace(buffer, samples=self._reduce(buffer, noise))
        past.emit(tick, self.out, _slice(result, emitted, end), key)
        first = 0 if noise is None else max(0, end // self._step - _CONTEXT_STEPS) * self._step
        past.memory = (noise, _slice(buffer, first, None), end - first)

    def _reduce(self, signal: Signal, noise: Array) -> Array:
        window = self.config.window
        channels = [
            noisereduce.reduce_noise(
                channel,
                signal.rate,
                stationary=True,
                y_noise=profile,
                prop_decrease=self.config.strength,
                n_fft=window,
                # Smoothing across frequencies would attenuate tones.
                freq_mask_smooth_hz=None,
                time_mask_smooth_ms=1000 * window / signal.rate,
                padding=window,
                # With several chunks, the library would write a temporary file.
                chunk_size=max(len(channel), len(profile)),
            )
            for channel, profile in zip(signal.samples.T, noise.T, strict=True)
        ]
        return numpy.stack(channels, axis=1)


class Stretch(Function):
    """Multiplies the duration of a recording by `factor`, and shifts its pitch by `semitones`.

    The two are independent. Each event is treated as a whole recording, because the Python binding of
    Signalsmith Stretch keeps no state between calls.
    """

    in_ = In(Signal)
    out = Out(Signal)

    class Config(Settings, frozen=True):
        factor: Factor = 1.0
        semitones: Semitones = 0.0

    def compute(self, tick: Tick[Any]) -> Signal:
        signal = tick[self.in_]
        factor = self.config.factor
        _check_audio(signal)
        samples = _samples_of(signal)
        check_size(samples.nbytes * factor)
        stretch = python_stretch.Signalsmith.Stretch()
        stretch.preset(samples.shape[1], signal.rate)
        stretch.setTransposeSemitones(self.config.semitones)
        stretch.setTimeFactor(1 / factor)
        # The library needs more input than its latency.
        padded = numpy.pad(samples, ((0, math.ceil(stretch.blockSamples() / min(1, factor))), (0, 0)))
        result = numpy.transpose(stretch.process(numpy.ascontiguousarray(padded.T, "float32")))
        first = round(signal.index * factor)
        end = round((signal.index + len(samples)) * factor)
        return replace(signal, samples=numpy.ascontiguousarray(result[: end - first], "float64"), index=first)
