"""The template that runs an ONNX model.

A replacement model is loaded and tested before it takes over,
so the previous model keeps running if that fails.
"""

import functools
import re
import threading
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Final

import numpy

from meshfold_actors.actor import Actor
from meshfold_actors.effects import Effects
from meshfold_actors.ports import In, Out
from meshfold_actors.tick import Tick
from meshfold_core.errors import MeshfoldError, WiringError
from meshfold_core.model.event import Event
from meshfold_core.schema import Schema
from meshfold_library.inference.model import Model
from meshfold_library.parameters import Count, Settings, effects_of
from meshfold_library.records import Array
from meshfold_library.tensors import Layout

__all__ = ("Onnx",)

#: Tensors that may wait for the model. More would only delay the results.
_CAPACITY: Final = 32


class Onnx(Actor):
    """Runs an ONNX model on tensors.

    Each result has the label `model:sha256:…`, which every event derived from it inherits.

    `file` is the path of the model, and must be within `Effects.files`. If `hub` is set, `file` is instead a
    file in that repository on the Hugging Face Hub, whose server must be in `Effects.http`. The download is
    cached, and `revision` pins its version. External weight files are not read.

    The ports have the model's types. A single input is named `in`, and a single output `out`. Several inputs
    or outputs keep the model's names, and each run takes one tensor from each input. With `batch`, and
    `workers=8` in `Network.add`, up to 8 ticks run as one batch along the first axis.

    With `replaceable`, the input `model` accepts the bytes of a new model, also as a lazy payload. That event
    becomes a parent of each later result. If the new model fails to load, has different ports or fails a test
    run, the node reports a problem and the previous model keeps running. To deliver the first model this way
    too, describe `input` and `output` as (dtype, shape). Ticks fail until that model arrives.
    """

    runs = "thread"
    optional_inputs = ("model",)
    needs = ("files", "http")
    described_ports = ("in tensor, model bytes", "out tensor")
    example: ClassVar[dict[str, Any]] = {
        "replaceable": True,
        "input": ["float32", [None, 3, 224, 224]],
        "output": ["float32", [None, 1000]],
    }

    class Config(Settings, frozen=True):
        """The parameters."""

        file: str | None = None
        hub: str | None = None
        revision: str | None = None
        replaceable: bool = False
        input: Layout | None = None
        output: Layout | None = None
        batch: bool = False
        threads: Count | None = None
        providers: tuple[str, ...] = ("CPUExecutionProvider",)

        def __post_init__(self) -> None:
            if (self.input is None) != (self.output is None):
                raise ValueError("describe both input and output, or neither")
            if self.file is None and (self.hub or not self.replaceable or self.input is None):
                raise ValueError("name a file, or set replaceable, input and output")

    #: the model that runs, and the event that has brought it
    _current: tuple[Model, Sequence[Event[Any]]] | None = None
    #: the inputs of the last tick that has worked
    _sample: Sequence[Array] | None = None

    @functools.cached_property
    def _layouts(self) -> tuple[dict[str, Layout], dict[str, Layout]]:
        """The inputs and outputs, by the names of their ports."""
        if self.config.input is not None:
            return {"in": self.config.input}, {"out": self.config.output}
        model = self._load_file()
        inputs = _named(model.inputs, "in", ())
        return inputs, _named(model.outputs, "out", inputs)

    def ports(self) -> Mapping[str, In[Any] | Out[Any]]:
        inputs, outputs = self._layouts
        ports: dict[str, In[Any] | Out[Any]] = {
            name: layout.input(name, _CAPACITY) for name, layout in inputs.items()
        }
        if self.config.replaceable and len(inputs) > 1:
            raise WiringError(
                "a model with several inputs is not replaceable", fix="use Network.replace", item=""
            )
        if self.config.batch and any(
            layout.axes[:1] != (None,) for layout in (*inputs.values(), *outputs.values())
        ):
            raise WiringError("the first axis of the model is not free", fix="leave out batch", item="")
        if self.config.replaceable:
            ports["model"] = In(bytes, capacity=2)
        self.wait = "any" if len(inputs) == 1 else "zip"
        return ports | {name: Out(layout.schema) for name, layout in outputs.items()}

    def infer(self, known: Mapping[str, Schema[Any]]) -> Mapping[str, Schema[Any]]:
        for name, layout in self._layouts[0].items():
            layout.require(f"{self.added_as}.{name}", known[name])
        return {}

    def always_emits(self) -> Sequence[str]:
        return list(self._layouts[1])

    def _read(self) -> bytes:
        config = self.config
        if config.hub is None:
            return effects_of(self).read_config(config.file)
        from huggingface_hub import constants, hf_hub_download

        effects_of(self).check_url(constants.ENDPOINT)
        if any(
            part in ("", "..")
            for name in (config.file, config.revision or "main")
            for part in name.split("/")
        ):
            raise ValueError("file and revision must be names within the repository")
        # The operator's own token must not be available to the author of the network.
        cached = hf_hub_download(config.hub, config.file, revision=config.revision, token=False)
        return Effects(files=[cached]).read_config(cached)

    def _load_file(self) -> Model:
        try:
            return Model(self._read(), self.config.providers, self.config.threads)
        except MeshfoldError:
            raise
        except Exception as error:
            raise WiringError(
                f"the model {self.config.file} cannot be loaded: {error!s:.300}",
                fix="name an ONNX file that contains its weights",
                item=self.added_as,
            ) from error

    def start(self, tick: Tick[None]) -> None:
        """Load the model of the file."""
        self._replacing = threading.Lock()
        self._replaced_by = 0
        if self._current is None and self.config.file is not None:
            model = self._load_file()
            self._check_ports(model)
            self._current = (model, ())

    def run(self, tick: Tick[None]) -> None:
        """Run the model, or replace it."""
        if tick.port == "model":
            return self._replace(tick)
        if self._current is None:
            tick.problems.report("absent", "it has no model yet", fix="send one to its input model")
            return tick.fail("there is no model yet")
        model, parents = self._current
        inputs, outputs = self._layouts
        tensors = [tick[name] for name in inputs]
        results = model.run_in_batch(tensors) if self.config.batch else model.run(tensors)
        self._sample = tensors
        for name, result in zip(outputs, results, strict=True):
            tick.emit(name, result, labels=(model.label,), parents=parents)
        return tick.done()

    def _replace(self, tick: Tick[None]) -> None:
        event = tick.event("model")
        with self._replacing:
            try:
                model = Model(tick.fetch("model"), self.config.providers, self.config.threads)
                self._check_ports(model)
                self._smoke_test(model)
            except Exception as error:
                tick.problems.report("model", f"a new model was refused: {error}", fix="send another one")
                raise
            # With several workers, an older model may be loaded last.
            if event.seq > self._replaced_by:
                self._replaced_by = event.seq
                self._current = (model, (event,))
        tick.problems.clear("model")
        tick.problems.clear("absent")
        tick.done()

    def _check_ports(self, model: Model) -> None:
        for ours, theirs in zip(self._layouts, (model.inputs, model.outputs), strict=True):
            if len(ours) != len(theirs) or not all(
                map(Layout.fits, ours.values(), theirs.values(), strict=False)
            ):
                theirs_named, wanted = (
                    [layout.schema.name for layout in side.values()] for side in (theirs, ours)
                )
                raise WiringError(
                    f"the model has {theirs_named}, not {wanted}", fix="use another one", item=self.added_as
                )

    def _smoke_test(self, model: Model) -> None:
        """Run a model on the last input. Before the first, use zeros if their shape is known."""
        (layout,) = model.inputs.values()
        sample = self._sample
        if sample is None and None not in layout.axes[1:]:
            sample = [numpy.zeros([axis or 1 for axis in layout.axes], layout.dtype)]
        for result, wanted in zip(
            model.run(sample) if sample else (), self._layouts[1].values(), strict=False
        ):
            if not wanted.fits(Layout(result.dtype.name, result.shape)):
                raise ValueError(f"a test run of the model returned the shape {result.shape}")
            if (
                self._sample is not None
                and numpy.isnan(result).any()
                and not numpy.isnan(self._sample[0]).any()
            ):
                raise ValueError("a test run of the model returned NaN")


def _named(
    layouts: dict[str, Layout], single: str, taken: Sequence[str] | Mapping[str, Any]
) -> dict[str, Layout]:
    named: dict[str, Layout] = {}
    for own, layout in layouts.items():
        name = single if len(layouts) == 1 else re.sub(r"[^A-Za-z0-9_-]", "_", own)[:48]
        while name in (*named, *taken, "model"):
            name += "_2"
        named[name] = layout
    return named
