"""The base class of the templates that compute with the objects of a scene, without rendering them."""

from typing import Any

from meshfold.actors import Actor, Effects, Tick
from meshfold.core.errors import WiringError
from meshfold_media.parameters import Settings
from meshfold_media.scene.scene_graph import SceneGraph
from meshfold_media.scene.settings import Objects, SceneSettings


class ObjectSettings(Settings, frozen=True):
    objects: Objects

    def __post_init__(self) -> None:
        SceneSettings(self.objects)  # checks the names and the parents


class SceneActor(Actor):
    """Loads the parameter `objects` into `_graph`. It needs no graphics adapter."""

    runs = "thread"
    needs = ("files",)

    def check_effects(self) -> None:
        for item in self.config.objects.values():
            if item.file is not None:
                (self.effects or Effects()).check_path(item.file)

    def start(self, tick: Tick[Any]) -> None:
        self._graph = SceneGraph(self.config.objects, (self.effects or Effects()).read_config)

    def _node(self, name: str) -> Any:
        """Return the node that a parameter names, or raise `WiringError`."""
        if name not in self._graph.nodes:
            raise WiringError(
                f"the scene has no object {name[:100]!r}",
                fix=f"use one of: {', '.join(self._graph.nodes):.500}",
                item=name,
            )
        return self._graph.nodes[name]
