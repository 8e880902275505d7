"""What a template of the standard library adds to the call that it wraps:
`python -m benchmarks.library [NAME...] [--json]`.

It needs the packages of `make test-library`. Measurements are CPU time of the process, the medians of rounds
that take turns. A template adds the difference between publishing to it, and publishing to nobody and then
making the call. Both read the same frames.
"""

import argparse
import io
import json
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import cv2
import numpy
import onnxruntime
from onnx import helper, numpy_helper
from PIL import Image as Pillow
from scipy import signal as dsp
from scipy.spatial.transform import Rotation

from benchmarks.release_build import require_release_build
from meshfold.actors import Network, template
from meshfold.core import Graph, route
from meshfold.library import Image, Signal, Spectrum

__all__ = ("main",)

ROUNDS: Final = 15
ROUND_S: Final = 0.02
RATE: Final = 48_000.0
BLOCK: Final = 4800


@dataclass(frozen=True)
class Case:
    """A template, its nth input, and the same work as a call of the library."""

    name: str
    parameters: dict[str, Any]
    about: str
    value: Callable[[int], Any]
    call: Callable[[], object]
    port: str = "in"
    first: dict[str, Any] = field(default_factory=dict[str, Any])


def _signal_cases() -> Iterator[Case]:
    samples = numpy.random.default_rng(0).standard_normal((BLOCK, 1))
    sections = dsp.butter(4, [100, 2000], "bandpass", fs=RATE, output="sos")
    lowpass = dsp.butter(2, 20, fs=RATE, output="sos")
    states = [numpy.zeros((count, 2, 1)) for count in (4, 1)]
    taps = dsp.firwin(61, 1 / 3, window=("kaiser", 5.0))
    taper = dsp.get_window("hann", 960)
    windows = numpy.lib.stride_tricks.sliding_window_view(numpy.resize(samples, BLOCK + 480), 960)[::480]
    bins = numpy.fft.rfft(windows * taper)[:, None]
    weights = numpy.ones((481, 2))

    def levels() -> object:
        squares = (samples - samples.mean()) ** 2
        return numpy.sqrt((samples**2).mean()), abs(samples).max(), (squares**2).mean() / squares.mean() ** 2

    calls: dict[str, tuple[dict[str, Any], Callable[[], object]]] = {
        "filter": (
            {"kind": "bandpass", "hz": [100, 2000]},
            lambda: dsp.sosfilt(sections, samples, 0, states[0]),
        ),
        "envelope": ({"hz": 20}, lambda: dsp.sosfilt(lowpass, abs(samples), 0, states[1])),
        "convolve": ({"taps": taps.tolist()}, lambda: dsp.convolve(samples[:, 0], taps, "valid")),
        "resample": ({"rate": 16_000}, lambda: dsp.upfirdn(taps, samples, 1, 3, axis=0)),
        "gain": ({"db": 6}, lambda: samples * 2.0),
        "spectrum": ({"size": 960}, lambda: numpy.fft.rfft(windows * taper)),
        "levels": ({"size": BLOCK}, levels),
        "peaks": ({"height": 3.5, "distance": 10}, lambda: dsp.find_peaks(samples[:, 0], 3.5, distance=10)),
    }
    for name, (parameters, call) in calls.items():
        yield Case(
            f"signal.{name}", parameters, "4,800 samples", lambda n: Signal(samples, RATE, n * BLOCK), call
        )
    yield Case(
        "signal.band_power",
        {"bands": {"low": [0, 500], "high": [500, 9000]}},
        "10 windows",
        lambda n: Spectrum(bins, RATE, 960, 480, "hann"),
        lambda: ((bins.real**2 + bins.imag**2) @ weights).tolist(),
    )
    points = numpy.random.default_rng(0).standard_normal((10_000, 3))
    turn = Rotation.from_euler("z", 1)
    yield Case(
        "geometry.vector",
        {"do": "cross", "b": [0, 0, 1]},
        "10,000 points",
        lambda n: points,
        lambda: numpy.cross(points, [0, 0, 1.0]),
        "a",
    )
    quaternion = turn.as_quat()[None]
    yield Case(
        "geometry.rotation",
        {"do": "to_euler"},
        "1 rotation",
        lambda n: quaternion,
        lambda: Rotation.from_quat(quaternion).as_euler("xyz"),
        "a",
    )


def _vision_cases() -> Iterator[Case]:
    noise = numpy.random.default_rng(0).integers(0, 256, (68, 120, 3), "uint8")
    pixels = cv2.resize(noise, (1920, 1080))
    small = cv2.resize(noise, (224, 224))
    last = cv2.resize(noise[:, :, 0], (160, 90))

    def encode() -> bytes:
        file = io.BytesIO()
        Pillow.fromarray(pixels).save(file, "jpeg", quality=85)
        return file.getvalue()

    def motion() -> object:
        gray = cv2.resize(cv2.cvtColor(pixels, cv2.COLOR_RGB2GRAY), (160, 90), interpolation=cv2.INTER_AREA)
        return cv2.countNonZero(cv2.threshold(cv2.absdiff(gray, last), 25, 255, cv2.THRESH_BINARY)[1])

    calls: dict[str, tuple[dict[str, Any], Callable[[], object]]] = {
        "resize": ({"width": 640, "height": 360}, lambda: cv2.resize(pixels, (640, 360))),
        "crop": ({"width": 640, "height": 360}, lambda: pixels[:360, :640].copy()),
        "colour": ({"format": "gray"}, lambda: cv2.cvtColor(pixels, cv2.COLOR_RGB2GRAY)),
        "blur": ({"radius": 2}, lambda: cv2.GaussianBlur(pixels, (0, 0), 2)),
        "motion": ({}, motion),
        "encode": ({}, encode),
    }
    # A frame that is in an event already, so that publishing it copies nothing.
    with Graph() as graph:
        frames = route("bench", "camera", "frames", schema=Image)
        graph.publish(frames, Image(pixels))
        frame: Any = graph.latest(frames)
    pixels = frame.value.pixels
    for name, (parameters, call) in calls.items():
        yield Case(f"vision.{name}", parameters, "1080p", lambda n: frame.value, call)
    jpeg = encode()
    yield Case(
        "vision.decode", {}, "1080p", lambda n: jpeg, lambda: numpy.asarray(Pillow.open(io.BytesIO(jpeg)))
    )
    yield Case(
        "inference.to_tensor",
        {},
        "224 by 224",
        lambda n: Image(small),
        lambda: cv2.dnn.blobFromImage(small, 1 / 255),
    )


def _inference_cases() -> Iterator[Case]:
    tensor = numpy.ones((1, 3, 224, 224), "float32")
    kernel = numpy_helper.from_array(numpy.ones((64, 3, 7, 7), "float32"), "kernel")
    nodes = [
        helper.make_node("Conv", ["x", "kernel"], ["y"], strides=[2, 2]),
        helper.make_node("GlobalAveragePool", ["y"], ["z"]),
    ]
    ends = [
        [helper.make_tensor_value_info(name, 1, shape)]
        for name, shape in (("x", tensor.shape), ("z", (1, 64, 1, 1)))
    ]
    graph = helper.make_graph(nodes, "stem", *ends, [kernel])
    model = helper.make_model(
        graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9
    ).SerializeToString()
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(model, options)
    layouts = {"input": ["float32", tensor.shape], "output": ["float32", (1, 64, 1, 1)]}
    parameters = {"replaceable": True, "threads": 1, **layouts}
    yield Case(
        "inference.onnx",
        parameters,
        "one layer of ResNet",
        lambda n: tensor,
        lambda: session.run(None, {"x": tensor}),
        first={"model": model},
    )
    logits = numpy.random.default_rng(0).standard_normal((1, 1000), "float32")

    def classes() -> object:
        scores = numpy.exp(logits[0] - logits.max())
        return numpy.argsort(-scores / scores.sum())[:5]

    yield Case("inference.classes", {}, "1,000 classes", lambda n: logits, classes)


def _cost_us(work: Callable[[], object], count: int) -> float:
    began = time.process_time()
    work()
    return (time.process_time() - began) / count * 1e6


def measure(case: Case) -> dict[str, Any]:
    """Return the cost of the call and what the template adds, in µs,
    and whether that is within 10 % or 50 µs.
    """
    case.call()
    count = max(round(ROUND_S * 1e6 / (_cost_us(case.call, 1) + 50)), 4)
    with Graph() as graph, Network(graph, "bench") as net:
        net.add("it", template(case.name, **case.parameters))
        for port, value in case.first.items():
            net.publish(f"it.{port}", value)
        net.start()
        entry = net.route(f"it.{case.port}")
        nobody = route("bench", "nobody", "values", schema=entry.schema)

        def through(values: Sequence[Any]) -> None:
            for value in values:
                graph.publish(entry, value)
            net.drain()

        def beside(values: Sequence[Any]) -> None:
            for value in values:
                graph.publish(nobody, value)
                case.call()
            net.drain()

        def alone(values: Sequence[Any]) -> None:
            for _ in values:
                case.call()

        rounds: list[list[float]] = []
        for number in range(ROUNDS):
            values = [case.value(number * count + n) for n in range(count)]
            rounds.append([_cost_us(partial(way, values), count) for way in (through, beside, alone)])
        if failures := [event.error for event in net.events(0) if event.kind == "failed"]:
            raise RuntimeError(f"{case.name}: {failures[0]}")
    added = statistics.median(costs[0] - costs[1] for costs in rounds)
    direct = statistics.median(costs[2] for costs in rounds)
    return {
        "template": case.name,
        "input": case.about,
        "call_us": round(direct),
        "added_us": round(added),
        "within": added <= max(direct / 10, 50),
    }


def main() -> None:
    """Measure the templates that are named, or all."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    require_release_build()
    cv2.setNumThreads(1)
    for case in (*_signal_cases(), *_vision_cases(), *_inference_cases()):
        if case.name in (arguments.names or [case.name]):
            row = measure(case)
            line = "{template:20} {input:20} the call {call_us:6} µs, added {added_us:5} µs".format(**row)
            sys.stdout.write(
                f"{json.dumps(row) if arguments.json else line + ('' if row['within'] else '  too much')}\n"
            )


if __name__ == "__main__":
    main()
