"""The family `inference`, on small models whose results can be worked out by hand."""

import hashlib
import threading
from pathlib import Path
from typing import Any

import numpy
import onnx
import pytest
from huggingface_hub import constants
from numpy.testing import assert_allclose
from onnx import helper, numpy_helper

from library.tests.support.workbench import PATIENCE, Workbench
from meshfold.actors import Effects, Network, template
from meshfold.core import Graph, Schema, route
from meshfold.core.errors import EffectDenied, SchemaMismatch, WiringError
from meshfold.library import Box, Boxes, Image
from meshfold_library.inference.model import Model

MODELS = route("lab", "sorter", "models", schema=Schema.bytes(), lazy_bytes=2**28)
ROW = numpy.array([[1, 2, 3]], "float32")


def model(factor: float, width: int = 3) -> bytes:
    ends = [[helper.make_tensor_value_info(name, 1, ["n", width])] for name in ("x", "y")]
    weights = [numpy_helper.from_array(numpy.full(width, factor, "float32"), "w")]
    return built(helper.make_graph([helper.make_node("Mul", ["x", "w"], ["y"])], "scale", *ends, weights))


def built(graph: Any) -> bytes:
    made = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9)
    return bytes(made.SerializeToString())


def runner(folder: Path, data: bytes, **more: Any) -> Workbench:
    (folder / "model.onnx").write_bytes(data)
    return Workbench("inference.onnx", Effects(files=[folder]), file=folder / "model.onnx", **more)


def label(data: bytes) -> str:
    return f"model:sha256:{hashlib.sha256(data).hexdigest()}"


@pytest.mark.covers("R70", "R55")
def test_a_model_is_replaced_from_a_lazy_payload_and_a_bad_one_stops_nothing(tmp_path: Path) -> None:
    with runner(tmp_path, model(2), replaceable=True) as bench:
        bench.graph.connect(MODELS, bench.net.route("it.model"))
        bench.send(ROW)
        (first,) = bench.events()
        assert (first.value.tolist(), first.labels) == ([[2, 4, 6]], [label(model(2))])
        (tmp_path / "new").write_bytes(model(3))
        published = bench.graph.payloads.publish_file(MODELS, tmp_path / "new")
        assert bench.failures() == []
        for bad in (b"junk", model(3)[:-9], model(3, width=4), model(float("nan"))):
            assert bench.failure(bad, "model")
            assert "refused" in bench.graph.problems.lines()[0]
        bench.send(ROW)
        (second,) = bench.events()
        assert (second.value.tolist(), second.labels) == ([[3, 6, 9]], [label(model(3))])
        arrived = bench.graph.replay(bench.net.route("it.model"))
        assert [event.parents for event in arrived.events if event.id == second.parents[1]] == [
            [published.id]
        ]
        bench.send(model(4), "model")
        assert (bench.result(ROW).tolist(), bench.graph.problems.lines()) == ([[4, 8, 12]], [])


def test_without_a_model_ticks_fail_and_say_why() -> None:
    layout = ["float32", [None, 3]]
    with Workbench("inference.onnx", replaceable=True, input=layout, output=layout) as bench:
        assert "no model" in bench.failure(ROW) and bench.graph.problems.lines()
        bench.send(model(2), "model")
        assert (bench.result(ROW).tolist(), bench.graph.problems.lines()) == ([[2, 4, 6]], [])


def test_the_ports_are_those_of_the_model(tmp_path: Path) -> None:
    inputs = [helper.make_tensor_value_info(name, 7, [2]) for name in ("a.0", "b")]
    outputs = [helper.make_tensor_value_info(name, 7, [2]) for name in ("sum", "gap")]
    nodes = [helper.make_node("Add", ["a.0", "b"], ["sum"]), helper.make_node("Sub", ["a.0", "b"], ["gap"])]
    with runner(tmp_path, built(helper.make_graph(nodes, "both", inputs, outputs))) as bench:
        bench.send(numpy.array([5, 6]), "a_0")
        bench.send(numpy.array([1, 2]), "b")
        assert [bench.values(port)[0].tolist() for port in ("sum", "gap")] == [[6, 8], [4, 4]]


def test_a_wrong_shape_is_refused_when_the_network_is_checked() -> None:
    with Graph() as graph, Network(graph, "eye") as net:
        net.add("tensor", template("inference.to_tensor", width=200, height=224))
        layouts = {"input": ["float32", [None, 3, 224, 224]], "output": ["float32", [None, 2]]}
        net.add("model", template("inference.onnx", replaceable=True, **layouts))
        net.connect("tensor.out", "model.in")
        with pytest.raises(SchemaMismatch, match=r"float32\[n,3,224,224\], not float32\[1,3,224,200\]"):
            net.check()


def test_a_model_reads_no_other_file_and_no_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "secret").write_bytes(b"twelve bytes")
    thief = onnx.load_from_string(model(1))
    weights = thief.graph.initializer[0]
    weights.ClearField("raw_data")
    weights.data_location = onnx.TensorProto.EXTERNAL
    weights.external_data.add(key="location", value="secret")
    with pytest.raises(WiringError, match="cannot be loaded"), runner(tmp_path, thief.SerializeToString()):
        pass
    parameters: Any
    for parameters in ({"file": "/etc/passwd"}, {"file": "model.onnx", "hub": "someone/something"}):
        with pytest.raises(EffectDenied), Workbench("inference.onnx", **parameters):
            pass


def test_ticks_that_wait_run_as_one_batch_and_keep_their_lineage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes: list[int] = []
    arrived = threading.Semaphore(0)
    run = Model.run

    def slow(self: Any, tensors: Any) -> Any:
        while not sizes and len(tensors[0]) + len(self._waiting) < 4:
            arrived.acquire(timeout=0.01)
        sizes.append(len(tensors[0]))
        return run(self, tensors)

    monkeypatch.setattr(Model, "run", slow)
    with runner(tmp_path, model(2), batch=True, options={"workers": 4}) as bench:
        sent = [bench.send(ROW * number) for number in range(4)]
        results = bench.events()
    assert [(event.value[0, 0], event.parents) for event in results] == [
        (2 * at, [sent[at].id]) for at in range(4)
    ]
    assert sum(sizes) == 4 and len(sizes) <= 2


def test_a_model_comes_from_the_hub() -> None:
    host = constants.ENDPOINT.split("/")[2]
    hub: Any = {"hub": "Xenova/all-MiniLM-L6-v2", "file": "onnx/model.onnx"}
    with Workbench("inference.onnx", Effects(http=[f"{host}:443"]), **hub) as bench:
        for name, row in {
            "input_ids": [101, 7592, 102],
            "attention_mask": [1] * 3,
            "token_type_ids": [0] * 3,
        }.items():
            bench.send(numpy.array([row]), name)
        assert bench.net.drain(PATIENCE) and bench.values()[0].shape == (1, 3, 384)


def test_an_image_becomes_a_tensor_and_logits_become_classes() -> None:
    pixels = numpy.random.default_rng(3).integers(0, 256, (120, 160, 3), "uint8")
    wanted = (pixels[None] / 255 - [0.1, 0.2, 0.3]) / [1, 2, 4]
    for order, axes in (("nchw", (0, 3, 1, 2)), ("nhwc", (0, 1, 2, 3))):
        with Workbench(
            "inference.to_tensor", order=order, mean=[0.1, 0.2, 0.3], deviation=[1, 2, 4]
        ) as bench:
            assert_allclose(bench.result(Image(pixels[..., ::-1], "bgr")), wanted.transpose(axes), atol=1e-6)
    with Workbench("inference.classes", labels=["a", "b", "c"], top=2) as bench:
        classes = bench.result(numpy.log(numpy.array([[1, 5, 4]], "float32")))
        assert "NaN" in bench.failure(ROW * numpy.float32("nan"))
    assert (classes.label, classes.scores) == ("b", pytest.approx({"b": 0.5, "c": 0.4}))


SEEN = Image(numpy.zeros((100, 100, 3), "uint8"), time=7, origin=(0, -50, 2, 2))
FOUND = [
    [20, 50, 20, 20, 0.75, 0],
    [21, 50, 20, 20, 0.7, 0],
    [21, 50, 20, 20, 0, 0.5],
    [80, 80, 5, 5, 0.1, 0],
]


@pytest.mark.parametrize(
    ("layout", "rows"),
    [
        ("yolov8", numpy.transpose(FOUND)),
        ("yolov5", [[*row[:4], 0.5, row[4] * 2, row[5] * 2] for row in FOUND]),
        ("corners", [[10, 40, 30, 60, 0.75, 0], [11, 40, 31, 60, 0.7, 0], [11, 40, 31, 60, 0.5, 1]]),
    ],
)
def test_boxes_are_suppressed_by_class_and_placed_in_the_first_picture(layout: str, rows: Any) -> None:
    with Workbench("inference.boxes", layout=layout, labels=["cat", "dog"]) as bench:
        bench.send(SEEN, "image")
        boxes = bench.result(numpy.array([rows], "float32"))
        bench.send(SEEN, "image")
        assert bench.result(numpy.array([rows], "float32") * 0) == Boxes([], 7)
    assert boxes == Boxes([Box(20, 30, 60, 70, "cat", 0.75), Box(22, 30, 62, 70, "dog", 0.5)], 7)


def test_landmarks_are_placed_in_the_first_picture() -> None:
    with Workbench("inference.landmarks", values=3, relative=True) as bench:
        bench.send(SEEN, "image")
        (box,) = bench.result(numpy.array([[0.25, 0.5, 9, 0.5, 0.75, 9]], "float32")).boxes
    assert box == Box(50, 50, 100, 100, points=((50, 50), (100, 100)))


def at(tenths: int, *lefts: float) -> Boxes:
    return Boxes([Box(left, 0, left + 10, 10) for left in lefts], (tenths + 1) * 10**8)


def test_tracks_survive_a_miss_and_no_number_comes_twice() -> None:
    frames = [
        at(0, 0, 50),
        at(1, 52, 2),
        at(2, 54),
        at(3),
        at(4, 4, 56),
        at(13, 58),
        at(20, 4, 58),
        at(99, 4),
    ]
    with Workbench("inference.track") as bench:
        tracks = [[box.track for box in boxes.boxes] for boxes in bench.results(frames)]
    assert tracks == [[1, 2], [2, 1], [2], [], [1, 2], [2], [3, 2], [4]]


def test_smoothing_follows_its_time_constant_and_begins_anew_after_a_gap() -> None:
    with Workbench("inference.smooth", seconds="100ms") as bench:
        lefts = [boxes.boxes[0].left for boxes in bench.results([at(0, 0), at(1, 10), at(50, 99)])]
    assert lefts == pytest.approx([0, 10 * (1 - 1 / numpy.e), 99])
