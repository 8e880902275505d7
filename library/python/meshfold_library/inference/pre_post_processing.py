"""Preprocessing and postprocessing templates for models.

They convert an image into a model's input tensor, and a model's output tensor into classes, boxes or
landmarks.
"""

import functools
from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal, TypeAlias

import cv2
import msgspec
import numpy

from meshfold_actors.actor import Actor
from meshfold_actors.ports import In, Out
from meshfold_actors.tick import Tick
from meshfold_core.schema import Schema
from meshfold_library.parameters import Count, Finite, Pixels, Ratio, Settings, check_size
from meshfold_library.records import CHANNELS, Array, Box, Boxes, Classes, Image
from meshfold_library.tensors import Layout
from meshfold_library.vision.changes import converted

__all__ = ("FindBoxes", "FindClasses", "FindLandmarks", "ToTensor")

Spread: TypeAlias = Annotated[float, msgspec.Meta(gt=0, le=1e6)]
Values: TypeAlias = Annotated[int, msgspec.Meta(ge=2, le=16)]
Rank: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=8)]


class ToTensor(Actor):
    """Converts an image into a model's input tensor, with a batch size of one.

    `format` selects the channels, and `order` the order of the axes. With `float32`, each channel is
    normalized to `(pixel / 255 - mean) / deviation`. With `uint8`, the pixel values are unchanged.

    If you set `width` and `height`, an image of another size is a failure, and a model that expects another
    size is rejected when the network is validated.
    """

    in_ = In(Image)
    described_ports = ("in Image", "out tensor")
    example: ClassVar[dict[str, Any]] = {"mean": [0.485, 0.456, 0.406], "deviation": [0.229, 0.224, 0.225]}

    class Config(Settings, frozen=True):
        """The parameters."""

        width: Pixels | None = None
        height: Pixels | None = None
        format: Literal["rgb", "bgr", "gray"] = "rgb"
        order: Literal["nchw", "nhwc"] = "nchw"
        dtype: Literal["float32", "uint8"] = "float32"
        mean: tuple[Finite, ...] = ()
        deviation: tuple[Spread, ...] = ()

        def __post_init__(self) -> None:
            lengths = {0, CHANNELS[self.format]} if self.dtype == "float32" else {0}
            if not {len(self.mean), len(self.deviation)} <= lengths:
                raise ValueError("mean and deviation need one number for each channel, and the dtype float32")

    def ports(self) -> Mapping[str, In[Any] | Out[Any]]:
        config = self.config
        lengths = {"n": 1, "c": CHANNELS[config.format], "h": config.height, "w": config.width}
        return {
            "in": self.in_,
            "out": Out(Schema.tensor(config.dtype, tuple(map(lengths.get, config.order)))),
        }

    def always_emits(self) -> tuple[str, ...]:
        return ("out",)

    @functools.cached_property
    def _tables(self) -> list[Array]:
        """For each channel, the number that each value of a pixel becomes."""
        config = self.config
        count = CHANNELS[config.format]
        levels = numpy.arange(256) / (255 if config.dtype == "float32" else 1)
        pairs = zip(config.mean or (0,) * count, config.deviation or (1,) * count, strict=True)
        return [((levels - mean) / deviation).astype(config.dtype) for mean, deviation in pairs]

    def run(self, tick: Tick[None]) -> None:
        """Convert an image."""
        pixels = converted(tick[self.in_], self.config.format)
        height, width, channels = pixels.shape
        check_size(pixels.size * self._tables[0].itemsize)
        if self.config.order == "nchw":
            tensor = Schema.empty_tensor((1, channels, height, width), self.config.dtype)
            for channel, plane in enumerate(cv2.split(pixels)):
                cv2.LUT(plane, self._tables[channel], dst=tensor[0, channel])
        else:
            tensor = Schema.empty_tensor((1, height, width, channels), self.config.dtype)
            cv2.LUT(pixels, numpy.stack(self._tables, axis=1)[None], dst=tensor[0])
        tick.done(out=tensor)


class _PostProcessor(Actor, ABC):
    """Reads the output of a model for one image."""

    @abstractmethod
    def layout(self) -> Layout: ...

    def ports(self) -> Mapping[str, In[Any] | Out[Any]]:
        return {"in": self.layout().input("in"), **super().ports()}

    def infer(self, known: Mapping[str, Schema[Any]]) -> Mapping[str, Schema[Any]]:
        self.layout().require(f"{self.added_as}.in", known["in"])
        return {}

    def always_emits(self) -> tuple[str, ...]:
        return ("out",)

    def _only(self, tick: Tick[None]) -> Array:
        batch: Array = tick["in"]
        if len(batch) != 1 or numpy.isnan(batch).any():
            raise ValueError(f"expected a batch of one without NaN, and got the shape {batch.shape}")
        only: Array = batch[0]
        return only

    def _label(self, number: int) -> str:
        return str(self.config.labels[number] if self.config.labels else number)


class FindClasses(_PostProcessor):
    """Converts a classifier's output, of shape (1, classes), into `{label, score, scores}`.

    `scores` contains the `top` best classes. Without `labels`, a class is labelled with its index. `softmax`
    converts logits into probabilities.
    """

    out = Out(Classes)
    described_ports = ("in float32[1,n]", "out Classes")
    example: ClassVar[dict[str, Any]] = {"labels": ["good", "scratched", "dented"]}

    class Config(Settings, frozen=True):
        """The parameters."""

        labels: tuple[str, ...] = ()
        top: Count = 5
        softmax: bool = True

    def layout(self) -> Layout:
        return Layout("float32", (None, len(self.config.labels) or None))

    def run(self, tick: Tick[None]) -> None:
        """Rank the classes."""
        scores = self._only(tick)
        if len(self.config.labels) not in (0, len(scores)):
            raise ValueError(f"there are {len(scores)} classes, and {len(self.config.labels)} labels")
        if self.config.softmax:
            scores = numpy.exp(scores - scores.max())
            scores /= scores.sum()
        best: dict[str, float] = {}
        for number in numpy.argsort(-scores)[: self.config.top].tolist():
            best.setdefault(self._label(number), float(scores[number]))
        tick.done(out=Classes(*next(iter(best.items())), best))


def _time_of(tick: Tick[None]) -> tuple[Image, int]:
    event = tick.event("image")
    image: Image = event.value
    return image, event.time if image.time is None else image.time


class FindBoxes(_PostProcessor):
    """Converts an object detector's output into bounding boxes.

    Connect `image` to the image that the model received, which provides the origin and the time of the boxes.
    Coordinates in the tensor are in pixels, or from 0 to 1 if `relative` is set. The supported values of
    `layout` are:

    - `yolov8`: (1, 4 + classes, boxes), with the centre, width, height and a score for each class;
    - `yolov5`: (1, boxes, 5 + classes), the same with an objectness score before the class scores;
    - `corners`: (1, boxes, 6), with left, top, right, bottom, score and class index.

    Boxes that score below `score` are discarded. Non-maximum suppression then discards each box whose
    intersection over union with a better box of the same class exceeds `overlap`. At most `most` boxes are
    emitted.
    """

    wait = "zip"
    image = In(Image)
    out = Out(Boxes)
    described_ports = ("in float32[1,n,n], image Image", "out Boxes")
    example: ClassVar[dict[str, Any]] = {"layout": "yolov8", "labels": ["person", "forklift"]}

    class Config(Settings, frozen=True):
        """The parameters."""

        layout: Literal["yolov8", "yolov5", "corners"]
        labels: tuple[str, ...] = ()
        score: Ratio = 0.25
        overlap: Ratio = 0.45
        most: Count = 100
        relative: bool = False

    def layout(self) -> Layout:
        count = len(self.config.labels)
        if self.config.layout == "yolov8":
            return Layout("float32", (None, 4 + count if count else None, None))
        width = 6 if self.config.layout == "corners" else 5 + count if count else None
        return Layout("float32", (None, None, width))

    def run(self, tick: Tick[None]) -> None:
        """Decode the boxes, and apply non-maximum suppression."""
        config = self.config
        rows = self._only(tick).T if config.layout == "yolov8" else self._only(tick)
        image, time = _time_of(tick)
        if config.layout == "corners":
            rows = rows[rows[:, 4] >= config.score]
            places = numpy.hstack((rows[:, :2], rows[:, 2:4] - rows[:, :2]))
            scores = rows[:, 4]
            classes = rows[:, 5].astype("int32").clip(0)
        else:
            by_class = rows[:, 4:] if config.layout == "yolov8" else rows[:, 5:] * rows[:, 4:5]
            good = by_class.max(axis=1) >= config.score
            rows = rows[good]
            places = numpy.hstack((rows[:, :2] - rows[:, 2:4] / 2, rows[:, 2:4]))
            scores = by_class[good].max(axis=1)
            classes = by_class[good].argmax(axis=1).astype("int32")
        if config.relative:
            places = places * numpy.tile(image.pixels.shape[1::-1], 2)
        kept = cv2.dnn.NMSBoxesBatched(places.tolist(), scores.tolist(), classes.tolist(), 0, config.overlap)
        boxes: list[Box] = []
        for at in kept[: config.most]:
            left, top, width, height = places[at].tolist()
            corners = (*image.in_origin(left, top), *image.in_origin(left + width, top + height))
            boxes.append(Box(*corners, label=self._label(int(classes[at])), score=float(scores[at])))
        tick.done(out=Boxes(boxes, time))


class FindLandmarks(_PostProcessor):
    """Converts a model's output into landmarks, emitted as the `points` of one enclosing box.

    `image` has the same purpose as in `inference.boxes`. The tensor has `rank` axes and `values` numbers for
    each landmark. The first two are x and y, in pixels, or from 0 to 1 if `relative` is set.
    """

    wait = "zip"
    image = In(Image)
    out = Out(Boxes)
    described_ports = ("in float32[1,…], image Image", "out Boxes")
    example: ClassVar[dict[str, Any]] = {"values": 3, "label": "hand"}

    class Config(Settings, frozen=True):
        """The parameters."""

        values: Values = 2
        rank: Rank = 2
        relative: bool = False
        label: str = ""

    def layout(self) -> Layout:
        return Layout("float32", (None,) * self.config.rank)

    def run(self, tick: Tick[None]) -> None:
        """Read the landmarks."""
        image, time = _time_of(tick)
        places = self._only(tick).reshape(-1, self.config.values)[:, :2]
        if self.config.relative:
            places = places * image.pixels.shape[1::-1]
        points = tuple(image.in_origin(x, y) for x, y in places.tolist())
        across, down = zip(*points, strict=True)
        box = Box(min(across), min(down), max(across), max(down), self.config.label, points=points)
        tick.done(out=Boxes([box], time))
