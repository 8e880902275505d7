"""Templates for the short-time Fourier transform, its inverse, and band power.

They exchange `Spectrum` records.
"""

import functools
from typing import Any, ClassVar, Literal

import numpy

from meshfold_actors.actor import Actor
from meshfold_actors.ports import In, Out
from meshfold_actors.tick import Tick
from meshfold_core.schema import Schema
from meshfold_library.parameters import Channel, Finite, Samples, Settings
from meshfold_library.records import Array, Signal, Spectrum
from meshfold_library.signal.blocks import SignalActor, dsp, require_finite, windows_of
from meshfold_library.stateful import Stateful, StreamState

__all__ = ("BandPower", "InverseSpectrum", "ToSpectrum")


@functools.lru_cache(maxsize=16)
def _taper(name: str, size: int) -> Array:
    taper: Array = dsp.get_window(name, size)
    return taper


def _checked(spectrum: Spectrum) -> Array:
    if spectrum.bins.shape[2] != spectrum.size // 2 + 1 or spectrum.hop > spectrum.size:
        raise ValueError(f"a spectrum of {spectrum.size} samples cannot have these bins or this hop")
    return spectrum.bins


class ToSpectrum(SignalActor):
    """Computes a short-time Fourier transform over windows of `size` samples, one every `hop` samples.

    By default, the windows overlap by half. The bins are the unscaled output of `numpy.fft.rfft`.
    """

    out = Out(Spectrum)
    example: ClassVar[dict[str, Any]] = {"size": 256}

    class Config(Settings, frozen=True):
        """The parameters."""

        size: Samples = 1024
        hop: Samples | None = None
        window: Literal["hann", "hamming", "blackman", "flattop", "boxcar"] = "hann"

        def __post_init__(self) -> None:
            if self.size < 2 or (self.hop or 0) > self.size:
                raise ValueError("size must be at least 2, and at least hop")

    def reach(self, rate: float) -> int:
        return int(self.config.size) - 1

    def process(self, tick: Tick[Any], signal: Signal, past: StreamState) -> None:
        size = self.config.size
        hop = self.config.hop or size // 2
        windows, past.memory, before = windows_of(signal.samples, past.memory, size, hop)
        if len(windows):
            bins = Schema.empty_tensor((*windows.shape[:2], size // 2 + 1), "complex128")
            numpy.fft.rfft(windows * _taper(self.config.window, size), out=bins)
            index = signal.index - before
            spectrum = Spectrum(
                bins, signal.rate, size, hop, self.config.window, index, signal.time_of(index)
            )
            past.emit(tick, self.out, spectrum)


@functools.lru_cache(maxsize=16)
def _synthesis_taper(name: str, size: int, hop: int) -> Array:
    taper = _taper(name, size)
    if not dsp.check_NOLA(taper, size, size - hop):
        raise ValueError(f"windows of {name} with a hop of {hop} lose samples; let them overlap more")
    dual: Array = dsp.ShortTimeFFT(taper, hop, 1).dual_win
    return dual


class InverseSpectrum(Stateful):
    """Reconstructs a signal from its spectra by overlap-add.

    The first `size - hop` samples are omitted, because their windows are incomplete.
    """

    in_ = In(Spectrum)
    out = Out(Signal)

    class Config(Settings, frozen=True):
        """There are no parameters."""

    def run(self, tick: Tick[None]) -> None:
        """Add some windows, and emit the samples that are complete."""
        event = tick.event(self.in_)
        spectrum = event.value
        count, channels, _ = _checked(spectrum).shape
        require_finite(spectrum.bins)
        size = spectrum.size
        hop = spectrum.hop
        form = (spectrum.rate, size, hop, spectrum.window, channels)
        past = self.state_for(tick, event, form, (spectrum.index, spectrum.index + count * hop), size)
        if count and channels:
            windows = numpy.fft.irfft(spectrum.bins, size) * _synthesis_taper(spectrum.window, size, hop)
            overlap, incomplete = past.memory or (0.0, size - hop)
            total = numpy.zeros((count * hop + size - hop, channels))
            total[: size - hop] = overlap
            for number, window in enumerate(windows):
                total[number * hop : number * hop + size] += window.T
            past.memory = (total[count * hop :].copy(), max(incomplete - count * hop, 0))
            if incomplete < count * hop:
                time = spectrum.time + round(incomplete * 1e9 / spectrum.rate)
                samples = total[incomplete : count * hop]
                past.emit(tick, self.out, Signal(samples, spectrum.rate, spectrum.index + incomplete, time))
        tick.done()


@functools.lru_cache(maxsize=16)
def _band_weights(bands: tuple[tuple[float, float], ...], rate: float, size: int, window: str) -> Array:
    """Return the matrix from squared bins to powers."""
    frequencies = numpy.fft.rfftfreq(size, 1 / rate)
    weights = numpy.full(len(frequencies), 2 / (size * numpy.sum(_taper(window, size) ** 2)))
    weights[[0, -1] if size % 2 == 0 else [0]] /= 2
    inside = numpy.array([(frequencies >= low) & (frequencies < high) for low, high in bands])
    for band, bins in zip(bands, inside, strict=True):
        if not bins.any():
            raise ValueError(
                f"no bin is within {band} Hz: they are {rate / size:g} Hz apart, up to {rate / 2:g}"
            )
    matrix: Array = (inside * weights).T
    return matrix


class BandPower(Actor):
    """Emits the power of one `channel` in each of the `bands`, for each window of a spectrum.

    `bands` maps a name to a lower and an upper frequency in Hz, and the upper frequency is exclusive. The
    power is the mean square, in the square of the signal's unit, so a sine wave with amplitude 2 has the
    power 2.
    """

    in_ = In(Spectrum)
    out = Out(dict[str, float])
    example: ClassVar[dict[str, Any]] = {"bands": {"unbalance": [20, 80], "bearing": [200, 400]}}

    class Config(Settings, frozen=True):
        """The parameters."""

        bands: dict[str, tuple[Finite, Finite]]
        channel: Channel = 0

        def __post_init__(self) -> None:
            if not self.bands or not all(0 <= low < high for low, high in self.bands.values()):
                raise ValueError("there must be bands, each from a lower to a higher frequency")

    def run(self, tick: Tick[None]) -> None:
        """Measure the windows of a spectrum."""
        bands = self.config.bands
        spectrum = tick[self.in_]
        bins = _checked(spectrum)[:, self.config.channel]
        weights = _band_weights(tuple(bands.values()), spectrum.rate, spectrum.size, spectrum.window)
        for powers in ((bins.real**2 + bins.imag**2) @ weights).tolist():
            tick.emit(self.out, dict(zip(bands, powers, strict=True)))
        tick.done()
