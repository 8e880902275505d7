"""Templates that transform one signal into another: filters, resampling and gain.

Filter state carries over between blocks, so the result does not depend on the block size.
"""

import functools
import math
from fractions import Fraction
from typing import Annotated, Any, ClassVar, Final, Literal, NamedTuple, TypeAlias

import msgspec
import numpy

from meshfold_actors.actor import Actor
from meshfold_actors.ports import In, Out
from meshfold_actors.tick import Tick
from meshfold_core.schema import Schema
from meshfold_library.parameters import Finite, Hertz, Settings, check_size
from meshfold_library.records import Array, Signal
from meshfold_library.signal.blocks import SignalActor, dsp, require_finite
from meshfold_library.stateful import StreamState

__all__ = ("Convolve", "Envelope", "Filter", "Gain", "Resample")

Order: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=24)]
Decibels: TypeAlias = Annotated[float, msgspec.Meta(ge=-400, le=400)]
Positive: TypeAlias = Annotated[float, msgspec.Meta(gt=0, le=1e300)]
Section: TypeAlias = tuple[Finite, Finite, Finite, Finite, Finite, Finite]

#: The past of a recursive filter counts until it has decayed to this part.
_DECAYED: Final = 1e-6
#: The largest factor by which `resample` raises or lowers the rate on its way.
_FACTOR_MAX: Final = 4096


class _Design(NamedTuple):
    """An IIR filter: its second-order sections, their steady state for input 1, and its decay in samples."""

    sections: Array
    steady: Array
    reach: int


def _design_of(sections: Array) -> _Design:
    radius = max(abs(pole) for section in sections for pole in numpy.roots(section[3:]))
    if radius >= 1:
        raise ValueError("the filter is not stable")
    reach = 2 * len(sections) + math.ceil(math.log(_DECAYED) / math.log(max(radius, _DECAYED)))
    return _Design(sections, dsp.sosfilt_zi(sections), reach)


def _filtered(design: _Design, samples: Array, past: StreamState) -> Array:
    state = design.steady[:, :, None] * samples[0] if past.memory is None else past.memory
    both: tuple[Array, Array] = dsp.sosfilt(design.sections, samples, axis=0, zi=state)
    result, past.memory = both
    require_finite(past.memory)
    return result


class Filter(SignalActor):
    """Applies an IIR filter to each channel.

    The filter starts in its steady state for the first sample, which avoids a startup transient.

    `lowpass` and `highpass` need one frequency in `hz`, and `bandpass` and `bandstop` need two. These four
    use the given `design` and `order`. A highpass with a low cutoff removes a DC offset. `notch` removes the
    frequency `hz` and `peak` keeps only that frequency, both with a bandwidth of `hz / q`. For any other
    filter, use the kind `sections` and pass SciPy's second-order sections as `sections`.
    """

    out = Out(Signal)
    example: ClassVar[dict[str, Any]] = {"kind": "bandpass", "hz": [10, 200]}

    class Config(Settings, frozen=True):
        """The parameters."""

        kind: Literal["lowpass", "highpass", "bandpass", "bandstop", "notch", "peak", "sections"]
        # msgspec crashes on a union of a bounded number and a tuple of a fixed length.
        hz: Hertz | tuple[Hertz, ...] | None = None
        order: Order = 4
        design: Literal["butter", "bessel"] = "butter"
        q: Positive = 30.0
        sections: tuple[Section, ...] = ()

        def __post_init__(self) -> None:
            if (self.kind == "sections") != bool(self.sections) or bool(self.sections) == bool(self.hz):
                raise ValueError("the kind sections needs sections, and all other kinds need hz")
            if self.sections:
                _design_of(numpy.array(self.sections))
            elif isinstance(self.hz, tuple) != self.kind.startswith("band"):
                raise ValueError("bandpass and bandstop need two frequencies, and the other kinds one")
            elif isinstance(self.hz, tuple) and (len(self.hz) != 2 or self.hz[0] >= self.hz[1]):
                raise ValueError("a band has two frequencies, and the lower one comes first")

    def reach(self, rate: float) -> int:
        return _design(self.config, rate).reach

    def process(self, tick: Tick[Any], signal: Signal, past: StreamState) -> None:
        samples = _filtered(_design(self.config, signal.rate), signal.samples, past)
        past.emit(tick, self.out, Signal(samples, signal.rate, signal.index, signal.time))


@functools.lru_cache(maxsize=256)
def _design(config: Filter.Config, rate: float) -> _Design:
    if config.hz is None:
        return _design_of(numpy.array(config.sections))
    if numpy.max(config.hz) >= rate / 2:
        raise ValueError(f"a filter at {config.hz} Hz needs more than twice that rate, not {rate:g}")
    if config.kind in ("notch", "peak"):
        make = dsp.iirnotch if config.kind == "notch" else dsp.iirpeak
        return _design_of(dsp.tf2sos(*make(config.hz, config.q, fs=rate)))
    kind = "bessel_mag" if config.design == "bessel" else "butter"
    return _design_of(
        dsp.iirfilter(config.order, config.hz, btype=config.kind, ftype=kind, fs=rate, output="sos")
    )


class Envelope(SignalActor):
    """Computes the amplitude envelope of each channel: its absolute value, lowpass filtered at `hz`.

    A sine wave with amplitude 1 has the envelope 2/π.
    """

    out = Out(Signal)
    example: ClassVar[dict[str, Any]] = {"hz": 20}

    class Config(Settings, frozen=True):
        """The parameters."""

        hz: Hertz
        order: Order = 2

    @functools.cached_property
    def _lowpass(self) -> Filter.Config:
        return Filter.Config("lowpass", self.config.hz, self.config.order)

    def reach(self, rate: float) -> int:
        return _design(self._lowpass, rate).reach

    def process(self, tick: Tick[Any], signal: Signal, past: StreamState) -> None:
        samples = _filtered(_design(self._lowpass, signal.rate), numpy.abs(signal.samples), past)
        past.emit(tick, self.out, Signal(samples, signal.rate, signal.index, signal.time))


class Convolve(SignalActor):
    """Convolves each channel with `taps`, such as an impulse response or a moving average.

    The signal is treated as zero before its first sample.
    """

    out = Out(Signal)
    example: ClassVar[dict[str, Any]] = {"taps": [0.25, 0.5, 0.25]}

    class Config(Settings, frozen=True):
        """The parameters."""

        taps: tuple[Finite, ...]

        def __post_init__(self) -> None:
            if not self.taps:
                raise ValueError("there must be at least one tap")

    @functools.cached_property
    def _taps(self) -> Array:
        return numpy.array(self.config.taps)

    def reach(self, rate: float) -> int:
        return len(self._taps) - 1

    def process(self, tick: Tick[Any], signal: Signal, past: StreamState) -> None:
        count, channels = signal.samples.shape
        check_size(len(self._taps) * channels * 8)
        before = numpy.zeros((len(self._taps) - 1, channels)) if past.memory is None else past.memory
        joined = numpy.concatenate((before, signal.samples))
        past.memory = joined[count:].copy()
        samples = Schema.empty_tensor((count, channels), "float64")
        for channel in range(channels):
            samples[:, channel] = dsp.convolve(joined[:, channel], self._taps, "valid")
        past.emit(tick, self.out, Signal(samples, signal.rate, signal.index, signal.time))


class _Polyphase(NamedTuple):
    """The filter of `scipy.signal.resample_poly`, and the number of results by which it delays."""

    up: int
    down: int
    taps: Array
    delay: int


@functools.lru_cache(maxsize=64)
def _polyphase(source: float, target: float) -> _Polyphase:
    ratio = Fraction(target / source).limit_denominator(_FACTOR_MAX)
    up, down = ratio.as_integer_ratio()
    if up > _FACTOR_MAX or not math.isclose(source * up / down, target, rel_tol=1e-12):
        raise ValueError(f"{target:g} to {source:g} is not a ratio of integers up to {_FACTOR_MAX}")
    if up == down:
        return _Polyphase(1, 1, numpy.ones(1), 0)
    half = 10 * max(up, down)
    taps = dsp.firwin(2 * half + 1, 1 / max(up, down), window=("kaiser", 5.0)) * up
    padding = -half % down
    return _Polyphase(up, down, numpy.concatenate((numpy.zeros(padding), taps)), (half + padding) // down)


class Resample(SignalActor):
    """Resamples a signal to `rate`, with an anti-aliasing filter.

    The results are the same as those of SciPy's `resample_poly`. The filter adds a latency of ten samples at
    the lower of the two rates.
    """

    out = Out(Signal)
    example: ClassVar[dict[str, Any]] = {"rate": 8000}

    class Config(Settings, frozen=True):
        """The parameters."""

        rate: Hertz

    def reach(self, rate: float) -> int:
        design = _polyphase(rate, self.config.rate)
        return len(design.taps) // design.up + 1

    def process(self, tick: Tick[Any], signal: Signal, past: StreamState) -> None:
        up, down, taps, delay = _polyphase(signal.rate, self.config.rate)
        # Positions count from `origin`. `kept` begins at a multiple of `down`,
        # where a result falls on a sample.
        origin, kept, done = past.memory or (signal.index, signal.samples[:0], delay)
        joined = numpy.concatenate((kept, signal.samples))
        check_size(joined.nbytes * up // down)
        start = signal.index - len(kept) - origin
        end = ((start + len(joined)) * up - 1) // down + 1
        if end > done:
            offset = start * up // down
            samples = dsp.upfirdn(taps, joined, up, down, axis=0)[done - offset : end - offset]
            time = None if signal.time is None else signal.time_of(origin + (done - delay) * down / up)
            index = round(Fraction(origin * up, down)) + done - delay
            past.emit(tick, self.out, Signal(samples, self.config.rate, index, time))
            done = end
        needed = min((done * down - len(taps) + 1) // up, start + len(joined)) // down * down
        past.memory = (origin, joined[max(needed - start, 0) :].copy(), done)


class Gain(Actor):
    """Scales each sample by `factor` and by `db` decibels, and adds `offset`.

    If `limit` is set, the result is then clipped to ±`limit`.
    """

    in_ = In(Signal)
    out = Out(Signal)
    example: ClassVar[dict[str, Any]] = {"db": 6}

    class Config(Settings, frozen=True):
        """The parameters."""

        db: Decibels = 0.0
        factor: Finite = 1.0
        offset: Finite = 0.0
        limit: Positive | None = None

    def run(self, tick: Tick[None]) -> None:
        """Scale a block."""
        config = self.config
        signal = tick[self.in_]
        samples = Schema.empty_tensor(signal.samples.shape, "float64")
        numpy.multiply(signal.samples, config.factor * 10 ** (config.db / 20), out=samples)
        if config.offset:
            samples += config.offset
        if config.limit is not None:
            samples.clip(-config.limit, config.limit, out=samples)
        tick.done(out=Signal(samples, signal.rate, signal.index, signal.time))
