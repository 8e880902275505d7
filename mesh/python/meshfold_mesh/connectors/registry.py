"""Starts and tracks the sources and sinks of one node."""

from collections.abc import Callable, Mapping
from typing import Any, Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import WiringError
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_core.ports.connectors import Sink, Source
from meshfold_mesh.connectors.claimed_keys import ClaimedKeys
from meshfold_mesh.connectors.options import SinkOptions, SourceOptions, election_of
from meshfold_mesh.connectors.side_routes import quality_route, refused_route
from meshfold_mesh.connectors.sink_runner import SinkDefinition
from meshfold_mesh.connectors.source_keys import SourceKeys
from meshfold_mesh.connectors.source_runner import SourceRunner
from meshfold_mesh.connectors.table_changes import TableChanges
from meshfold_mesh.connectors.table_corrections import TableCorrections
from meshfold_mesh.consumers.consumer import Consumer
from meshfold_mesh.durable.earlier_runs import EarlierRuns
from meshfold_mesh.durable.reading_writer import ReadingWriter
from meshfold_mesh.durable.routes import DurableRoutes
from meshfold_mesh.durable.writing.outgoing import DurablePublisher
from meshfold_mesh.live import Bridge
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.report import ConnectorRow
from meshfold_mesh.rpc.election import Election
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_mesh.rpc.write_server import WriteServer

__all__ = ("ConnectorRegistry",)

CONNECTORS_MAX: Final = 1024


class ConnectorRegistry:
    """The connectors of a node. They stop when the scope closes.

    :param share: `node.bridge.share`
    :param write_servers: the servers of the request routes that the node shares, by address
    :param election: `Node.election`
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        scope: Scope,
        routes: DurableRoutes,
        share: Callable[[Route[Any]], Bridge],
        reading_writer: Callable[[Route[Any]], ReadingWriter],
        write_servers: Mapping[str, WriteServer],
        election: Callable[[str], Election],
        voters: VoterClient,
        policy_sync: PolicySync,
    ) -> None:
        self._voters = voters
        self._policy_sync = policy_sync
        self._me = me
        self._trust = trust
        self._scope = scope
        self._routes = routes
        self._share = share
        self._reading_writer = reading_writer
        self._write_servers = write_servers
        self._election = election
        self._runs: dict[str, SourceRunner] = {}
        self._sinks: dict[str, tuple[Consumer, SinkDefinition]] = {}

    def rows(self) -> list[ConnectorRow]:
        """Return the open connectors for the node's report."""
        sources = [run.row() for run in list(self._runs.values()) if run.state != "closed"]
        return sources + [
            task.row() for consumer, task in list(self._sinks.values()) if consumer.state != "closed"
        ]

    def source(self, source: Source, options: SourceOptions) -> Bridge:
        """Start a source. It raises the errors of `Node.source`."""
        if self._me.context.temporary_state:
            raise WiringError(
                f"the source {options.name} would lose its offset and acknowledged readings with the"
                f" temporary folder of {self._me.name}",
                fix="give the node a persistent folder",
                item=options.name,
            )
        self._require_free(options.name)
        options.require_own_tags(run.options for run in self._runs.values())
        route = options.route
        sides: list[Route[Any]] = [quality_route(route), refused_route(route)]
        binding = options.setpoints
        device: list[Route[Any]] = [] if binding is None else [binding.request, binding.state]
        for owned in (route, *sides, *device):
            self._trust.require(Action.OWN, owned)
            self._trust.secrecy.require(owned)
        refused = refused_route(route)
        if self._trust.is_shreddable(route) and not self._trust.is_shreddable(refused):
            raise WiringError(
                f"{route.text} is shreddable, but not {refused.text}, which has the records that it rejects",
                fix=f'add "{refused.text}" to the table [shreddable] of rules.toml',
                item=refused.text,
            )
        shares = [self._durable_share(output) for output in (route, *sides)]
        election = self._election(election_of(options.name)) if options.failover else None
        if options.failover:
            # Only the node that runs the source counts.
            shares[0].withdraw_writer()
        committer = self._routes.committer
        known_keys = (run.route_keys for run in self._runs.values() if run.route.address == route.address)
        may_repeat = source.replays and not (route.local or options.is_table)
        writer = self._reading_writer(route)
        if options.is_table:
            corrections = TableCorrections(self._me, self._routes, shares[0], writer)
            source = TableChanges(source, self._routes, route, corrections)
        run = SourceRunner(
            me=self._me,
            trust=self._trust,
            parent=self._scope,
            committer=committer,
            shares=shares,
            writer=writer,
            serve=self._serve,
            source=source,
            options=options,
            route_keys=next(known_keys, SourceKeys()),
            claimed_keys=ClaimedKeys(self._me, self._voters, self._policy_sync, options),
            election=election,
            earlier=EarlierRuns(self._me, self._routes, shares[0].writer) if may_repeat else None,
        )
        self._runs[run.name] = run
        run.start()
        return run

    def _durable_share(self, route: Route[Any]) -> DurablePublisher:
        share = self._share(route)
        assert isinstance(share, DurablePublisher)
        return share

    def _serve(self, scope: Scope, requests: Route[Any]) -> WriteServer:
        scope.defer(self._share(requests).close)
        return self._write_servers[requests.address]

    def sink(self, sink: Sink, options: SinkOptions, start: Callable[[SinkDefinition], Consumer]) -> Consumer:
        """Start a sink. It raises the errors of `Node.sink`.

        :param start: runs the sink as a consumer
        """
        self._require_free(options.consumer.name)
        task = SinkDefinition(sink, options)
        consumer = start(task)
        self._sinks[consumer.name] = consumer, task
        return consumer

    def _require_free(self, name: str) -> None:
        self._runs = {known: run for known, run in self._runs.items() if run.state != "closed"}
        self._sinks = {known: sink for known, sink in self._sinks.items() if sink[0].state != "closed"}
        if name in self._runs or name in self._sinks:
            kind = "source" if name in self._runs else "sink"
            raise WiringError(f"a {kind} named {name} already exists", fix="use another name", item="name")
        if len(self._runs) + len(self._sinks) >= CONNECTORS_MAX:
            raise WiringError(f"a node has at most {CONNECTORS_MAX} sources and sinks", item="name")
