"""A material of pygfx whose properties come from a compiled shader network. pygfx does the lighting."""

from typing import Any, Final

import numpy
import pygfx
from pygfx.renderers.wgpu import Binding, GfxSampler, GfxTextureView, load_wgsl, register_wgpu_render_function
from pygfx.renderers.wgpu.shaders.meshshader import MeshPhysicalShader

from meshfold_media.shader.compiler import Program
from meshfold_media.shader.expression import NODES_MAX

_EVALUATE: Final = """
    var node_in: NodeSurface;
    node_in.world_position = varyings.world_pos;
    node_in.world_normal = select(-surface_normal, surface_normal, is_front);
    node_in.position = (u_material.to_object * vec4f(node_in.world_position, 1.0)).xyz;
    node_in.normal = normalize((u_material.to_object * vec4f(node_in.world_normal, 0.0)).xyz);
    let node_eye = u_stdinfo.cam_transform_inv;
    let node_to_eye = node_eye[3].xyz - node_in.world_position;
    node_in.view = normalize(select(node_to_eye, node_eye[2].xyz, is_orthographic()));
    node_in.object_color = diffuse_color.rgb;
    node_in.vertex_color = vec3f(1.0);
    node_in.time = u_material.time;
    $$ if use_vertex_color
    node_in.vertex_color = varyings.color.rgb;
    $$ endif
    $$ if 0 in used_uv
    node_in.uv = vec3f(varyings.texcoord, 0.0);
    $$ endif
    let node_out = node_material(node_in);
    diffuse_color = vec4f(node_out.color, node_out.alpha);
    do_alpha_test(diffuse_color.a);
"""
#: The mesh shader of pygfx has no hooks, so these parts of its text are replaced, in this order.
_REPLACEMENTS: Final = {
    "{$ include 'pygfx.light_pbr_fragment.wgsl' $}": load_wgsl("light_pbr_fragment.wgsl"),
    "do_alpha_test(diffuse_color.a);": _EVALUATE,
    "var normal = surface_normal;": "var normal = node_out.normal;",
    "u_material.metalness;": "node_out.metalness;",
    "u_material.roughness;": "node_out.roughness;",
    "u_material.ior;": "node_out.ior;",
    "physical_color += emissive_color;": "physical_color += node_out.emissive;",
    "var physical_color =": """
        reflected_light.indirect_diffuse *= node_out.occlusion;
        reflected_light.indirect_specular *= node_out.occlusion;
        var physical_color =""",
}


def _layout(program: Program) -> object:
    return program.wgsl, program.is_opaque, [(it.width, it.height, it.encoding) for it in program.textures]


class LoadedProgram:
    """A program with its data on the graphics device. All objects with that material share it."""

    def __init__(self, program: Program) -> None:
        self.program = program
        # Uniforms, because with a storage buffer, Mesa computes wrong derivatives at the edges of triangles.
        self.constants = pygfx.Buffer(numpy.zeros(NODES_MAX, [("value", "float32", (4,))]))
        self.textures = [
            pygfx.Texture(
                numpy.zeros((texture.height, texture.width, 4), "uint8"),
                dim=2,
                colorspace="tex-srgb" if texture.encoding == "srgb" else "physical",
                generate_mipmaps=True,
            )
            for texture in program.textures
        ]
        self.update(program)

    def fits(self, program: Program) -> bool:
        """Return whether a program differs only in its data."""
        return _layout(program) == _layout(self.program)

    def update(self, program: Program) -> None:
        """Load the data of a program that fits."""
        self.constants.data["value"][: len(program.constants), :3] = numpy.reshape(program.constants, (-1, 3))
        self.constants.update_full()
        for loaded, texture in zip(self.textures, program.textures, strict=True):
            loaded.set_data(numpy.frombuffer(texture.rgba, "uint8").reshape(loaded.data.shape))


class NodeMaterial(pygfx.MeshPhysicalMaterial):  # type: ignore[misc]
    """The material of one mesh."""

    uniform_type = pygfx.MeshPhysicalMaterial.uniform_type | {"to_object": "4x4xf4", "time": "f4"}

    def __init__(self, loaded: LoadedProgram, **options: Any) -> None:
        super().__init__(alpha_mode="solid" if loaded.program.is_opaque else "blend", **options)
        self.loaded = loaded

    def set_frame(self, to_object: Any, time: float) -> None:
        """Set the matrix from the scene to the object, and the time in seconds."""
        self.uniform_buffer.data["to_object"] = to_object.T
        self.uniform_buffer.data["time"] = time
        self.uniform_buffer.update_full()


@register_wgpu_render_function(pygfx.WorldObject, NodeMaterial)
class NodeShader(MeshPhysicalShader):  # type: ignore[misc]
    """Tells pygfx how to draw a `NodeMaterial`."""

    def get_bindings(self, wobject: Any, shared: Any, scene: Any) -> Any:
        groups = super().get_bindings(wobject, shared, scene)
        loaded = wobject.material.loaded
        # As a variable, the code is part of the key under which pygfx caches the shader.
        self["node_code"] = loaded.program.wgsl
        bindings = [
            Binding("node_constants", "buffer/uniform", loaded.constants, "FRAGMENT"),
            Binding("node_sampler", "sampler/filtering", GfxSampler("linear", "repeat"), "FRAGMENT"),
            *(
                Binding(f"node_image_{index}", "texture/auto", GfxTextureView(texture), "FRAGMENT")
                for index, texture in enumerate(loaded.textures)
            ),
        ]
        if loaded.program.needs_uv and 0 not in self["used_uv"]:
            self["used_uv"][0] = 2
            bindings.append(
                Binding("s_texcoords", "buffer/read_only_storage", wobject.geometry.texcoords, "VERTEX")
            )
        added = dict(enumerate(bindings, len(groups[0])))
        self.define_bindings(0, added)
        groups[0] |= added
        return groups

    def get_code(self) -> str:
        code: str = super().get_code()
        for old, new in _REPLACEMENTS.items():
            if code.count(old) != 1:
                raise RuntimeError(
                    f"shader networks do not work with pygfx {pygfx.__version__}; install 0.17"
                )
            code = code.replace(old, new)
        return code + "\n{{ node_code }}"
