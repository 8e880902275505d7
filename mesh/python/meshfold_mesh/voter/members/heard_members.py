"""`HeardMembers`: lets a periodic job of a voter skip the members that have sent no heartbeat."""

from collections.abc import AsyncIterator

from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.state.parsing import in_turns

__all__ = ("HeardMembers",)


class HeardMembers:
    """The position of one job among the heartbeats."""

    def __init__(self, clock: HybridClock, directory: Directory, control: Control) -> None:
        self._clock = clock
        self._directory = directory
        self._control = control
        #: the term of the last complete round, and its start by the monotonic clock
        self._term = 0
        self._since_ns = 0

    async def due(self) -> AsyncIterator[bytes]:
        """Yield the tags of those that were heard since the last complete round, or in a new term of all.

        A round that ends early, as by an error, is repeated.
        """
        term = self._control.log.status().term
        began_ns = self._clock.mono_ns()
        async for tag in in_turns(self._directory.heard_since(self._since_ns if term == self._term else 0)):
            yield tag
        self._term = term
        self._since_ns = began_ns
