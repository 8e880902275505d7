"""Gives the objects of a scene the materials that arrive on its inputs."""

from collections.abc import Mapping
from typing import Any

import pygfx

from meshfold_media.scene.node_material import LoadedProgram, NodeMaterial
from meshfold_media.scene.settings import SceneObject
from meshfold_media.shader.compiler import compile_shader
from meshfold_media.shader.expression import Shader


class Materials:
    """The materials of a scene that come from shader networks.

    :param bodies: for each object, the child that has its shape or file
    """

    def __init__(self, objects: Mapping[str, SceneObject], bodies: Mapping[str, Any]) -> None:
        self._objects = {name: item for name, item in objects.items() if item.material}
        self._bodies = bodies
        self._loaded: dict[str, LoadedProgram] = {}

    def load(self, material: str, shader: Shader) -> None:
        """Replace a material, from the next call of `apply`."""
        program = compile_shader(shader)
        if material in self._loaded and self._loaded[material].fits(program):
            self._loaded[material].update(program)
        else:
            self._loaded[material] = LoadedProgram(program)

    def apply(self, colors: Mapping[str, str], time: float) -> None:
        """Prepare the posed objects for a frame.

        :raises ValueError: if a material needs texture coordinates that its object does not have
        """
        for name, item in self._objects.items():
            loaded = self._loaded[str(item.material)]
            body = self._bodies[name]
            for mesh in body.iter(lambda node: isinstance(node, pygfx.Mesh)):
                if loaded.program.needs_uv and getattr(mesh.geometry, "texcoords", None) is None:
                    raise ValueError(
                        f"{name} has no texture coordinates for the material {item.material};"
                        " use `position` instead of `uv`, or the triplanar projection"
                    )
                if getattr(mesh.material, "loaded", None) is not loaded:
                    mesh.material = NodeMaterial(loaded, flat_shading=mesh.material.flat_shading)
                    if item.shape == "billboard":
                        # Otherwise the ambient occlusion of what is behind a label would darken it.
                        mesh.material.depth_write = True
                        mesh.material.alpha_test = 1 / 255
                mesh.material.color = colors.get(name, item.color)
                mesh.material.set_frame(body.parent.world.inverse_matrix, time)
