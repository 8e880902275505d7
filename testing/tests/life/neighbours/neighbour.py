"""`Neighbour`: a party that misbehaves for the whole life of the plant."""

from abc import ABC, abstractmethod
from random import Random
from typing import ClassVar

from testing.tests.life.plant import Plant


class Neighbour(ABC):
    """A hostile party, together with the honest parties that it tries to disturb.

    It declares no trouble, so the model excuses nothing that it causes. It records the `expectations` of its
    honest parties, its `costs` and its `breaches` in the history.
    """

    #: tables of `[roles]` and lines of `[nodes]` that it adds to the plant's rules
    roles: ClassVar[str] = ""
    nodes: ClassVar[str] = ""

    def __init__(self, plant: Plant) -> None:
        self.plant = plant
        self.mesh = plant.mesh
        self.history = plant.history
        self.dice = Random(f"{type(self).__name__} {plant.mesh.seed}")

    async def prepare(self) -> None:  # noqa: B027 - most have no past
        """Create its past. Only the voters are running, so time is cheap."""

    @abstractmethod
    async def start(self) -> None:
        """Start its processes. The plant is running, and no action has begun."""

    @abstractmethod
    async def finish(self) -> None:
        """Stop causing work, because the plant is about to be measured at rest."""
