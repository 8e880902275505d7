"""The bad neighbours of the plant."""

from typing import Final

from testing.tests.life.neighbours.device import BadDevice
from testing.tests.life.neighbours.member import HostileMember
from testing.tests.life.neighbours.neighbour import Neighbour
from testing.tests.life.neighbours.removed_site import RemovedSite
from testing.tests.life.neighbours.removed_voter import RemovedVoter
from testing.tests.life.neighbours.second_writer import SecondWriter

NEIGHBOURS: Final[tuple[type[Neighbour], ...]] = (
    HostileMember,
    BadDevice,
    RemovedVoter,
    RemovedSite,
    SecondWriter,
)
