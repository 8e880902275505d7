"""Signal sources and sinks: a waveform generator, and WAV decoding and encoding.

The WAV templates work on bytes, and leave file access to other templates.
"""

import io
import warnings
from dataclasses import dataclass
from typing import Any, ClassVar, Final, Literal

import numpy
from scipy.io import wavfile

from meshfold_actors.actor import Actor
from meshfold_actors.ports import In, Out
from meshfold_actors.tick import Tick
from meshfold_core.model.keys import FullKey
from meshfold_library.parameters import Channel, Finite, Hertz, Samples, Seconds, Settings, check_size
from meshfold_library.records import Array, Signal
from meshfold_library.signal.blocks import SignalActor, dsp
from meshfold_library.stateful import StreamState

__all__ = ("DecodeWav", "EncodeWav", "Generate")

#: A generator that lags by more blocks than this skips them, which leaves a gap.
_LAG_BLOCKS_MAX: Final = 64


class Generate(Actor):
    """Generates a waveform of frequency `hz`, or Gaussian noise, in blocks of `size` samples.

    The blocks are paced by the graph's clock. For noise, `amplitude` is the standard deviation, and the same
    `seed` produces the same blocks. After a stop, the generator resumes at the current time, so its readers
    see a gap.
    """

    out = Out(Signal)
    example: ClassVar[dict[str, Any]] = {"wave": "sine", "hz": 50, "rate": 1000, "size": 100}

    class Config(Settings, frozen=True):
        """The parameters."""

        wave: Literal["sine", "square", "sawtooth", "triangle", "noise"] = "sine"
        hz: Hertz = 440.0
        amplitude: Finite = 1.0
        rate: Hertz = 48_000.0
        size: Samples = 4800
        seed: Channel = 0

        def __post_init__(self) -> None:
            if self.wave != "noise" and self.hz >= self.rate / 2:
                raise ValueError("rate must be more than twice hz")

    @dataclass
    class State:
        """The time of the sample 0, and the end of the last block in ns since then."""

        began: int | None = None
        covered: int = 0

    def start(self, tick: Tick[State]) -> None:
        """Set the timer."""
        tick.wake_after(0)

    def on_timer(self, tick: Tick[State]) -> None:
        """Emit the blocks that are complete."""
        config = self.config
        state = tick.state
        now = tick.now
        if state.began is None or now < state.began + state.covered - 10**9:
            state.began = now - state.covered
        period_ns = config.size * 1e9 / config.rate
        due = int((now - state.began + 1) / period_ns)
        first = round(state.covered / period_ns)
        for block in range(due - 1 if due - first > _LAG_BLOCKS_MAX else first, due):
            time = state.began + round(block * period_ns)
            tick.emit(self.out, Signal(self._samples(block), config.rate, block * config.size, time))
            state.covered = round((block + 1) * period_ns)
        tick.wake_after(max(state.began + round((max(due, first) + 1) * period_ns) - now, 0) / 1e9)

    def _samples(self, block: int) -> Array:
        config = self.config
        samples: Array
        if config.wave == "noise":
            samples = numpy.random.default_rng((config.seed, block)).standard_normal(config.size)
        else:
            turns = (block * config.size + numpy.arange(config.size)) * (config.hz / config.rate)
            angles = turns % 1 * (2 * numpy.pi)
            if config.wave in ("sawtooth", "triangle"):
                samples = dsp.sawtooth(angles, 1 if config.wave == "sawtooth" else 0.5)
            else:
                samples = numpy.sin(angles) if config.wave == "sine" else dsp.square(angles)
        scaled: Array = samples[:, None] * config.amplitude
        return scaled


class DecodeWav(Actor):
    """Decodes a WAV file into blocks of `size` samples, scaled to the range from -1 to 1.

    Each file starts at index 0. Use `read_file` to get the bytes. A file that is shorter than its header
    declares is a failure.
    """

    in_ = In(bytes)
    out = Out(Signal)
    runs = "thread"

    class Config(Settings, frozen=True):
        """The parameters."""

        size: Samples = 4096

    def run(self, tick: Tick[None]) -> None:
        """Send the blocks of a file, as its readers have room."""
        data = tick[self.in_]
        if data[:4] == b"RIFF" and int.from_bytes(data[4:8], "little") + 7 > len(data):
            raise ValueError("the file is cut off")
        with warnings.catch_warnings(action="ignore", category=wavfile.WavFileWarning):
            rate, numbers = wavfile.read(io.BytesIO(data))
        numbers = numbers if numbers.ndim == 2 else numbers[:, None]
        scale = 1 if numbers.dtype.kind == "f" else 2 ** (8 * numbers.itemsize - 1)
        offset = 1 if numbers.dtype.kind == "u" else 0
        for index in range(0, len(numbers), self.config.size):
            samples = numbers[index : index + self.config.size].astype("float64") / scale - offset
            tick.send(self.out, Signal(samples, rate, index))
        tick.done()


class EncodeWav(SignalActor):
    """Encodes a signal as WAV files, one for each `duration`.

    It emits a shorter file before a gap and when the network drains. The format `int16` clips samples to the
    range from -1 to 1. The sample rate must be an integer.
    """

    out = Out(bytes)
    example: ClassVar[dict[str, Any]] = {"duration": "1s"}

    class Config(Settings, frozen=True):
        """The parameters."""

        duration: Seconds = 10.0
        format: Literal["int16", "float32"] = "int16"

    def reach(self, rate: float) -> int:
        return max(round(float(self.config.duration) * rate), 1)

    def before_reset(self, tick: Tick[Any], past: StreamState, key: FullKey) -> None:
        if past.memory is not None:
            rate, blocks = past.memory
            past.emit(tick, self.out, self._file(rate, numpy.concatenate(blocks)), key)

    def process(self, tick: Tick[Any], signal: Signal, past: StreamState) -> None:
        size = self.reach(signal.rate)
        check_size(size * signal.samples.shape[1] * 4)
        if signal.rate % 1:
            raise ValueError(f"a WAV file cannot have the rate {signal.rate}")
        blocks = (*(past.memory[1] if past.memory else ()), signal.samples)
        if sum(map(len, blocks)) >= size:
            joined = numpy.concatenate(blocks)
            whole = len(joined) // size * size
            for start in range(0, whole, size):
                past.emit(tick, self.out, self._file(signal.rate, joined[start : start + size]))
            blocks = (joined[whole:].copy(),) if whole < len(joined) else ()
        past.memory = (signal.rate, blocks) if blocks else None

    def on_drain(self, tick: Tick[None]) -> None:
        """Emit what was collected."""
        for key, past in list(self.streams(tick).items()):
            self.before_reset(tick, past, key)
            past.memory = None

    def _file(self, rate: float, samples: Array) -> bytes:
        if self.config.format == "int16":
            samples = (samples * 32768).round().clip(-32768, 32767)
        file = io.BytesIO()
        wavfile.write(file, int(rate), samples.astype(self.config.format))
        return file.getvalue()
