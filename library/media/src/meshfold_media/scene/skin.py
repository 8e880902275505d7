"""The template that binds a mesh to the objects of a scene."""

from typing import Annotated, Any, ClassVar, TypeAlias

import msgspec
import numpy
from scipy.spatial import KDTree

from meshfold.actors import In, Out, Tick
from meshfold_media.bases import Function
from meshfold_media.records import Mesh, SceneState
from meshfold_media.scene.scene_actor import ObjectSettings, SceneActor

Bones: TypeAlias = Annotated[tuple[str, ...], msgspec.Meta(min_length=1, max_length=256)]


class Skin(SceneActor, Function):
    """Bends the latest `mesh` with the latest pose, such as a hose that runs along a robot arm.

    `objects` is that of `scene.render`, and `bones` names those that hold the mesh. The mesh is in the frame
    of the scene, in the rest pose. Each vertex follows the four bones with the nearest origins, weighted by
    the inverse square of their distance (linear blend skinning).
    """

    wait = "latest"
    in_ = In(SceneState)
    mesh = In(Mesh)
    out = Out(Mesh)
    example: ClassVar[dict[str, Any]] = {
        "objects": {"base": {}, "tool": {"position": [0, 1, 0]}},
        "bones": ["base", "tool"],
    }

    class Config(ObjectSettings, frozen=True):
        bones: Bones

    def start(self, tick: Tick[Any]) -> None:
        super().start(tick)
        self._bones = [self._node(name) for name in self.config.bones]
        self._from_rest = numpy.array([bone.world.inverse_matrix for bone in self._bones])
        self._origins = KDTree([bone.world.position for bone in self._bones])

    def compute(self, tick: Tick[Any]) -> Mesh:
        mesh = tick[self.mesh]
        self._graph.pose(tick[self.in_])
        moves = numpy.array([bone.world.matrix for bone in self._bones]) @ self._from_rest
        ranks: Any = [1, 2, 3, 4][: len(self._bones)]
        distances, nearest = self._origins.query(mesh.vertices, ranks)
        weights = numpy.maximum(distances, 1e-9) ** -2
        weights /= weights.sum(axis=1, keepdims=True)
        vertices = numpy.zeros(mesh.vertices.shape)
        for bone, move in enumerate(moves):
            rows, columns = numpy.nonzero(nearest == bone)
            moved = mesh.vertices[rows] @ move[:3, :3].T + move[:3, 3]
            vertices[rows] += weights[rows, columns, None] * moved
        return Mesh.of(vertices, mesh.faces, mesh.colors)
