"""Compiles a `Shader` to WGSL."""

from importlib.resources import files
from typing import Final, NamedTuple

from meshfold_media.parameters import Vector
from meshfold_media.shader.expression import Shader, Texture, apply
from meshfold_media.shader.operations import OPERATIONS

_FUNCTIONS: Final = files("meshfold_media.shader").joinpath("functions.wgsl").read_text()


class Program(NamedTuple):
    """The function `node_material`, and its data. Constants are data, so a new one needs no new code.

    The renderer provides `node_constants[INDEX].value`, `node_image_INDEX` and `node_sampler`.
    """

    wgsl: str
    constants: list[Vector]
    textures: list[Texture]
    is_opaque: bool
    needs_uv: bool


def compile_shader(shader: Shader) -> Program:
    """Compile a material. Any other shader becomes the colour of the default material."""
    if shader.nodes[-1].operation != "material":
        shader = apply("material", {"color": shader})
    constants: list[Vector] = []
    textures: list[Texture] = []
    names: list[str] = []
    lines = [_FUNCTIONS, "fn node_material(surface: NodeSurface) -> NodeMaterial {"]
    for index, node in enumerate(shader.nodes):
        if node.texture is not None:
            names.append(f"node_image_{len(textures)}")
            textures.append(node.texture)
            continue
        if node.operation == "constant":
            code = f"node_constants[{len(constants)}].value.xyz"
            constants.append(node.value)
        else:
            wgsl, inputs = OPERATIONS[node.operation]
            code = wgsl.format_map({name: names[at] for name, at in zip(inputs, node.inputs, strict=True)})
        names.append(f"v{index}")
        lines.append(f"    let v{index} = {code if node.operation == 'material' else f'vec3f({code})'};")
    lines += [f"    return {names[-1]};", "}", ""]
    alpha = shader.nodes[shader.nodes[-1].inputs[list(OPERATIONS["material"].inputs).index("alpha")]]
    return Program(
        "\n".join(lines),
        constants,
        textures,
        is_opaque=alpha.operation == "constant" and min(alpha.value) >= 1,
        needs_uv=any(node.operation == "uv" for node in shader.nodes),
    )
