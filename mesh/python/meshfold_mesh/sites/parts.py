"""The dependencies that this package takes from a running node, and factories for merges and exporters."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from meshfold_core.model.route import Route
from meshfold_mesh.durable.reading.home_position import HomePosition
from meshfold_mesh.durable.routes import DurableRoutes
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.call import Call, Responses
from meshfold_mesh.protocol.lineage import Cause
from meshfold_mesh.protocol.link_report import LinkSummary
from meshfold_mesh.rpc.responder import Responder
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_mesh.sites.sending.collector import FrameCollector
from meshfold_mesh.sites.sending.exporter import ChannelExporter
from meshfold_mesh.sites.state.channel import Channel
from meshfold_mesh.sites.state.folder import LinkSettings
from meshfold_mesh.sites.state.journal import LinkJournal
from meshfold_security import Identity

if TYPE_CHECKING:
    from meshfold_mesh.live.payloads.client import PayloadClient
    from meshfold_mesh.rpc.call_client import CallClient
    from meshfold_mesh.rpc.election import Election
    from meshfold_mesh.rpc.write_client import WriteClient

__all__ = ("LinkNode", "LinkParts")


class LinkAdmin(Protocol):
    """The methods of `NodeAdmin` with which the links query their own mesh."""

    def query[RequestT, ResponseT](
        self,
        call: Call[RequestT, ResponseT],
        request: RequestT,
        /,
        *,
        node: str | None = None,
        timeout: float | None = None,
    ) -> Awaitable[ResponseT]:
        """Query one node."""
        ...

    def query_all[RequestT, ResponseT](
        self, call: Call[RequestT, ResponseT], request: RequestT, /, *, timeout: float | None = None
    ) -> Awaitable[Responses[ResponseT]]:
        """Query all nodes."""
        ...


class LinkNode(Protocol):
    """The methods of a connected `Node` with which the links use their own mesh. `Node` describes them."""

    @property
    def admin(self) -> LinkAdmin:
        """The administrative client."""
        ...

    def election(self, name: str) -> Election:
        """Return an election."""
        ...


@dataclass(frozen=True, slots=True)
class LinkParts:
    """The components of a node that this package uses.

    A link receives all of them. The objects that are created here receive only what they use.
    """

    me: ThisNode
    trust: MeshTrust
    sealing: Sealing
    diagnostics: Diagnostics
    #: determines whether the node would learn of a revocation
    policy_sync: PolicySync
    voter_client: VoterClient
    responder: Responder
    durable: DurableRoutes
    calls: Callable[[], CallClient]
    writes: WriteClient
    payloads: PayloadClient
    #: adds the links to the node's reports; its argument returns the links that a requester may see
    show_links: Callable[[Callable[[Identity], list[LinkSummary]]], None]
    #: returns what this site knows about an event and its causes, up to a depth
    causes: Callable[[str, int], Awaitable[Cause]]

    def exporter(
        self,
        journal: LinkJournal,
        channel: Channel,
        route: Route[Any],
        settings: LinkSettings,
        on_read: Callable[[HomePosition], object],
    ) -> ChannelExporter:
        """Create the exporter for one channel of a link. See `FrameCollector` for `on_read`."""
        log = self.durable.log
        collector = partial(
            FrameCollector,
            trust=self.trust,
            sealing=self.sealing,
            refusals=self.diagnostics.refusals,
            voters=self.voter_client,
            log=log,
            on_read=on_read,
        )
        return ChannelExporter(
            directory=self.trust.directory,
            log=log,
            collector=collector,
            journal=journal,
            channel=channel,
            route=route,
            settings=settings,
        )
