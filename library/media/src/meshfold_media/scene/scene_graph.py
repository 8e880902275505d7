"""The objects of a scene in pygfx, and how a `SceneState` poses them."""

import math
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import numpy
import pygfx
import pylinalg

from meshfold.core.errors import WiringError
from meshfold_media.gltf import check_gltf
from meshfold_media.records import Mesh, SceneState
from meshfold_media.scene.clips import apply_clips, masked
from meshfold_media.scene.settings import SceneObject

#: Each fills the unit cube. The axis of the cylinder and the cone is z.
_GEOMETRIES: Final[dict[str, Callable[[], Any]]] = {
    "box": pygfx.box_geometry,
    "sphere": lambda: pygfx.sphere_geometry(0.5),
    "cylinder": lambda: pygfx.cylinder_geometry(0.5, 0.5, 1, radial_segments=48),
    "cone": lambda: pygfx.cone_geometry(0.5, 1, radial_segments=48),
}


def _turn_images_upright(shape: str, geometry: Any) -> None:
    """Let the texture coordinates of a shape's sides start at the top left, as in glTF."""
    x, y, z = geometry.positions.data.T
    normal_x, normal_y, normal_z = geometry.normals.data.T
    uv = geometry.texcoords.data
    if shape == "box":
        uv[:, 0] = 0.5 + x * (normal_z + abs(normal_y)) - z * normal_x
        uv[:, 1] = 0.5 + numpy.where(abs(normal_y) > 0.5, z * normal_y, -y)
    else:
        uv[:, 1] = 1 - uv[:, 1]


def _find(items: Mapping[str, Any], name: str, kind: str) -> Any:
    if name not in items:
        raise ValueError(f"the scene has no {kind} {name[:100]!r}; it has: {', '.join(items):.500}")
    return items[name]


def _load_gltf(path: str, read: Callable[[str], bytes]) -> Any:
    try:
        data = read(path)
        # pygfx can only open a path, and the original could change after it was checked.
        with tempfile.TemporaryDirectory() as folder:
            copy = Path(folder, f"model.{check_gltf(data, textures=True)}")
            copy.write_bytes(data)
            return pygfx.load_gltf(str(copy), quiet=True, remote_ok=False)
    except Exception as error:  # noqa: BLE001 - the parser raises many types
        raise WiringError(f"cannot load {path} as glTF 2.0: {error}", item=path) from None


class SceneGraph:
    """The objects of a scene, below `root`.

    :param read: returns the contents of a file
    :raises WiringError: if a file cannot be loaded
    """

    def __init__(self, objects: Mapping[str, SceneObject], read: Callable[[str], bytes]) -> None:
        self.root = pygfx.Group()
        self.nodes: dict[str, Any] = {name: pygfx.Group() for name in objects}
        #: for each object, the child that has its shape or file
        self.bodies: dict[str, Any] = {}
        self._objects = objects
        self._shapes: dict[str, Any] = {}
        self.clips: dict[str, Any] = {}
        for name, item in objects.items():
            node = self.nodes[name]
            node.local.position = item.position
            node.local.euler = item.rotation
            self.nodes.get(item.parent or "", self.root).add(node)
            # The size and the offset do not apply to the children.
            body = self.bodies[name] = pygfx.Group()
            body.local.position = item.offset
            body.local.scale = item.size
            node.add(body)
            if item.file is not None:
                body.add(self._model(name, _load_gltf(item.file, read)))
            elif item.shape is not None:
                body.add(self._shape(name, item))
        self._rest_matrices = [(node, node.local.matrix.copy()) for node in self.root.iter()]
        meshes = list(self.root.iter(lambda node: isinstance(node, pygfx.Mesh)))
        # A file need not give the weights of its morph targets, and pygfx then has none.
        self._rest_weights = [
            (mesh, numpy.array(getattr(mesh, "morph_target_influences", [0] * len(targets))))
            for mesh in meshes
            if (targets := getattr(mesh.geometry, "morph_positions", None))
        ]
        for mesh in meshes:
            mesh.cast_shadow = mesh.receive_shadow = True
        self._billboards = [name for name, item in objects.items() if item.shape == "billboard"]
        for name in self._billboards:
            self._shapes[name].cast_shadow = self._shapes[name].receive_shadow = False

    def _model(self, name: str, gltf: Any) -> Any:
        model = gltf.scene or gltf.scenes[0]
        self.nodes |= {f"{name}/{node.name}": node for node in reversed(list(model.iter())) if node.name}
        self.clips |= {
            f"{name}/{clip.name or index}": clip for index, clip in enumerate(gltf.animations or ())
        }
        return model

    def _shape(self, name: str, item: SceneObject) -> Any:
        material = pygfx.MeshStandardMaterial(
            emissive=item.emissive, metalness=item.metalness, roughness=item.roughness
        )
        mesh = self._shapes[name] = pygfx.Mesh(None, material)
        if item.shape in _GEOMETRIES:
            mesh.geometry = _GEOMETRIES[item.shape]()
            if item.shape in ("cylinder", "cone"):
                mesh.local.euler_x = -math.pi / 2
            _turn_images_upright(item.shape, mesh.geometry)
        elif item.shape == "billboard":
            mesh.geometry = pygfx.plane_geometry()
        else:
            material.flat_shading = True
        return mesh

    def set_mesh(self, name: str, mesh: Mesh) -> None:
        """Replace the geometry of an object whose shape is `input`."""
        # pygfx would not notice colours that only a later mesh has.
        colors = mesh.colors.copy() if mesh.colors.size else numpy.ones_like(mesh.vertices)
        self._shapes[name].geometry = pygfx.Geometry(
            positions=mesh.vertices.copy(), indices=mesh.faces.copy(), colors=colors
        )

    def face(self, camera: Any) -> None:
        """Turn the billboards of the posed scene parallel to the image of a camera."""
        for name in self._billboards:
            to_object = pylinalg.quat_inv(self.nodes[name].world.rotation)
            self.bodies[name].local.rotation = pylinalg.quat_mul(to_object, camera.world.rotation)

    def pose(self, state: SceneState) -> None:
        """Return to the rest pose, and apply a state.

        :raises ValueError: if the state names something that the scene does not have
        """
        self._reset()
        clips = []
        for name, clip in state.clips.items():
            roots = [_find(self.nodes, bone, "object") for bone in clip.mask]
            clips.append((masked(_find(self.clips, name, "clip"), roots), clip))
        apply_clips(clips)
        for name, position in state.positions.items():
            _find(self.nodes, name, "object").local.position = position
        for name, rotation in state.rotations.items():
            if not (length := math.hypot(*rotation)):
                raise ValueError(f"the rotation of {name[:100]} is zero")
            _find(self.nodes, name, "object").local.rotation = numpy.divide(rotation, length)
        for name, angle in state.joints.items():
            transform = _find(self.nodes, name, "object").local
            turn = pylinalg.quat_from_axis_angle(self._objects[name.partition("/")[0]].axis, angle)
            transform.rotation = pylinalg.quat_mul(transform.rotation, turn)
        for name, color in state.colors.items():
            _find(self._shapes, name, "shape").material.color = color

    def _reset(self) -> None:
        for node, matrix in self._rest_matrices:
            node.local.matrix = matrix
        for mesh, weights in self._rest_weights:
            mesh.morph_target_influences = weights
        for name, mesh in self._shapes.items():
            mesh.material.color = self._objects[name].color
