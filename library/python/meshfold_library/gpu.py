"""The `gpu` family: compute shaders, built on wgpu.

Tensors are copied to the GPU and back for each event.
"""

import math
from collections.abc import Mapping
from typing import Any, ClassVar, Final, Literal

import numpy
import wgpu

from meshfold_actors.actor import Actor
from meshfold_actors.ports import In, Out
from meshfold_actors.tick import Tick
from meshfold_core.errors import WiringError
from meshfold_core.schema import Schema
from meshfold_library.parameters import Count, Settings, check_size
from meshfold_library.tensors import Layout

__all__ = ("Shader",)

_GROUPS_MAX: Final = 65_535
_DOUBLE: Final = """@group(0) @binding(0) var<storage, read> a: array<f32>;
@group(0) @binding(1) var<storage, read_write> out: array<f32>;
@compute @workgroup_size(64) fn main(@builtin(global_invocation_id) id: vec3<u32>) {
  if (id.x < arrayLength(&out)) { out[id.x] = 2.0 * a[id.x]; }
}"""


class Shader(Actor):
    """Runs a WGSL compute shader on tensors of the given `dtype` and `rank`.

    `code` is the shader's source, and its entry point is `main`. Each run takes one tensor from each of the
    `inputs`, and binds them as the read-only storage buffers 0, 1, … of group 0. The next binding is the
    output buffer. It starts as zeros, and has the given `shape` or else the shape of the first input.

    By default, there is one invocation along x for each output element, rounded up to whole workgroups, so
    `group_size` must equal the shader's `workgroup_size`. Alternatively, set `groups` to the number of
    workgroups along x, y and z.

    Nothing stops a shader that loops forever. If you do not trust the code, give the actor `run="process"`
    and a `deadline`.
    """

    wait = "zip"
    runs = "thread"
    described_ports = ("in tensor", "out tensor")
    example: ClassVar[dict[str, Any]] = {"code": _DOUBLE}

    class Config(Settings, frozen=True):
        """The parameters."""

        code: str
        inputs: tuple[str, ...] = ("in",)
        dtype: Literal["float32", "int32", "uint32"] = "float32"
        rank: Count = 1
        shape: tuple[Count, ...] | None = None
        group_size: Count = 64
        groups: tuple[Count, Count, Count] | None = None

        def __post_init__(self) -> None:
            if not self.inputs or len({*self.inputs, "out"}) != len(self.inputs) + 1:
                raise ValueError("there must be inputs, and their names must be unique and not `out`")
            check_size(math.prod(self.shape or ()) * 4)

    @property
    def _layout(self) -> Layout:
        return Layout(self.config.dtype, (None,) * self.config.rank)

    def ports(self) -> Mapping[str, In[Any] | Out[Any]]:
        inputs = {name: self._layout.input(name) for name in self.config.inputs}
        return {**inputs, "out": Out(Schema.tensor(self.config.dtype, self.config.shape or self.config.rank))}

    def infer(self, known: Mapping[str, Schema[Any]]) -> Mapping[str, Schema[Any]]:
        for name in self.config.inputs:
            self._layout.require(f"{self.added_as}.{name}", known[name])
        return {}

    def always_emits(self) -> tuple[str, ...]:
        return ("out",)

    def start(self, tick: Tick[None]) -> None:
        """Open the graphics card, and compile the shader."""
        kinds = ["read-only-storage"] * len(self.config.inputs) + ["storage"]
        entries = [
            {"binding": at, "visibility": wgpu.ShaderStage.COMPUTE, "buffer": {"type": kind}}
            for at, kind in enumerate(kinds)
        ]
        try:
            device: Any = wgpu.gpu.request_adapter_sync(
                power_preference="high-performance"
            ).request_device_sync()
            self._device = device
            self._bindings = device.create_bind_group_layout(entries=entries)
            self._pipeline = device.create_compute_pipeline(
                layout=device.create_pipeline_layout(bind_group_layouts=[self._bindings]),
                compute={"module": device.create_shader_module(code=self.config.code), "entry_point": "main"},
            )
        except (wgpu.GPUError, RuntimeError, ValueError) as error:
            raise WiringError(
                f"{self.added_as} cannot run its shader: {error!s:.600}",
                fix="fix the code, or install a driver for Vulkan",
                item=self.added_as,
            ) from None

    def run(self, tick: Tick[None]) -> None:
        """Copy the tensors to the card, run the shader, and read the result."""
        config = self.config
        device = self._device
        tensors = [tick[name] for name in config.inputs]
        shape = config.shape or tensors[0].shape
        groups = config.groups or (-(-math.prod(shape) // config.group_size), 1, 1)
        if not all(tensor.size for tensor in tensors) or max(groups) > _GROUPS_MAX:
            raise ValueError(f"a tensor is empty, or needs more than {_GROUPS_MAX} groups along one axis")
        usage = wgpu.BufferUsage.STORAGE
        buffers = [device.create_buffer_with_data(data=tensor, usage=usage) for tensor in tensors]
        buffers.append(
            device.create_buffer(size=math.prod(shape) * 4, usage=usage | wgpu.BufferUsage.COPY_SRC)
        )
        entries = [{"binding": at, "resource": {"buffer": buffer}} for at, buffer in enumerate(buffers)]
        encoder = device.create_command_encoder()
        compute = encoder.begin_compute_pass()
        compute.set_pipeline(self._pipeline)
        compute.set_bind_group(0, device.create_bind_group(layout=self._bindings, entries=entries))
        compute.dispatch_workgroups(*groups)
        compute.end()
        device.queue.submit([encoder.finish()])
        tick.done(out=numpy.frombuffer(device.queue.read_buffer(buffers[-1]), config.dtype).reshape(shape))
