"""Sends acknowledgements to producers, except to those that do not wait for any.

Such a producer responds with `pause`, remembers the reader, and sends it `durable_resume` when it begins to
wait. A pause also expires, so a lost message only causes a delay.
"""

from collections.abc import Callable
from typing import Final

from meshfold_core.bounded_dict import BoundedDict
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.acknowledgements import (
    DURABLE_ACKNOWLEDGE,
    DURABLE_RESUME,
    AcknowledgeRequest,
    AcknowledgeResponse,
    ResumeAcknowledgements,
)
from meshfold_mesh.protocol.call import NOTHING, Empty
from meshfold_mesh.rpc.requester import Requester
from meshfold_security import Identity

__all__ = ("PAUSE_S_MAX", "AcknowledgementClient")

#: Seconds after which a pause expires.
PAUSE_S_MAX: Final = 300.0
#: Beyond this many pauses, the oldest one ends.
PAUSES_MAX: Final = 65_536


class AcknowledgementClient:
    """The acknowledgements of all readers of one node."""

    def __init__(self, me: ThisNode, directory: Directory, requester: Requester) -> None:
        self._me = me
        self._directory = directory
        self._requester = requester
        #: takes the acknowledgements for this node itself
        self.on_own: Callable[[AcknowledgeRequest], AcknowledgeResponse] = lambda _: AcknowledgeResponse()
        #: an ordered set of callbacks that receive the address and the tag of a producer that begins to wait
        self.listeners: dict[Callable[[str, bytes], None], None] = {}
        #: by address and producer: its incarnation, and when the pause expires on the monotonic clock, in ms
        self._pauses: BoundedDict[tuple[str, bytes], tuple[bytes, float]] = BoundedDict(PAUSES_MAX)
        self._resumes = 0

    def paused_s(self, address: str, producer: bytes, incarnation: bytes) -> float:
        """Return for how long a producer wants no `read` and `processed` acknowledgements, or 0."""
        paused_by, until_ms = self._pauses.get((address, producer), (b"", 0))
        return max(0.0, (until_ms - self._me.clock.mono_ms()) / 1000) if paused_by == incarnation else 0.0

    async def send(self, producer: bytes, request: AcknowledgeRequest) -> AcknowledgeResponse:
        """Send an acknowledgement. Nothing happens if the producer is not a node.

        :raises TransportTimeout: if it does not respond
        """
        resumes = self._resumes
        if producer == self._me.identity.tag and request.level != "replicated":
            response = self.on_own(request)
        elif (identity := self._directory.lookup(producer)) is None:
            return AcknowledgeResponse()
        else:
            response = await self._requester.ask(identity, DURABLE_ACKNOWLEDGE, request)
        if response.pause and resumes == self._resumes:
            until_ms = self._me.clock.mono_ms() + 1000 * PAUSE_S_MAX
            self._pauses[request.route, producer] = request.incarnation, until_ms
        return response

    async def resume(self, reader: Identity, address: str) -> None:
        """End the pause of a reader of this node's route. It raises the errors of `Requester.ask`."""
        request = ResumeAcknowledgements(address)
        if reader.tag == self._me.identity.tag:
            await self.on_resume(reader, request)
        else:
            await self._requester.ask(reader, DURABLE_RESUME, request)

    async def on_resume(self, producer: Identity, request: ResumeAcknowledgements) -> Empty:
        """Handle `durable_resume`."""
        self._resumes += 1
        self._pauses.pop((request.route, producer.tag), None)
        for listener in self.listeners:
            listener(request.route, producer.tag)
        return NOTHING
