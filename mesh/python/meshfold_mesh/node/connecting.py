"""`Node.source` and `Node.sink`."""

from __future__ import annotations

from abc import abstractmethod
from typing import TYPE_CHECKING, Any

from meshfold_consensus import LEASE_S
from meshfold_core.durations import Duration
from meshfold_core.errors import WiringError
from meshfold_core.model.failure_policy import Retry
from meshfold_core.model.route import Route
from meshfold_core.writes.binding import WriteBinding
from meshfold_mesh.live import Bridge
from meshfold_mesh.node.everyday import Everyday
from meshfold_mesh.rpc.election import Election

if TYPE_CHECKING:
    from meshfold_core.ports.connectors import Sink, Source
    from meshfold_mesh.connecting.runs import ConnectorRuns
    from meshfold_mesh.consumers.consumer import Consumer
    from meshfold_mesh.consumers.options import Since
    from meshfold_mesh.node.session import Session

__all__ = ("RunsConnectors",)


class RunsConnectors(Everyday):
    """The part of `Node` that has its sources and sinks."""

    @abstractmethod
    def election(self, name: str) -> Election:
        """See `Node.election`."""

    def source(
        self,
        name: str,
        source: Source,
        *,
        into: Route[Any],
        failover: bool = False,
        linger: Duration = "50ms",
        silent_after: Duration | None = None,
        ahead_max: Duration | None = "1m",
        ids_max: int = 100_000,
        setpoints: WriteBinding[Any, Any] | None = None,
    ) -> Bridge:
        """Publish what another system has on a durable route. It works before and after the node is entered.

        Readings, their ids and the source's position are saved in one transaction. Only then does the source
        acknowledge them, and this node's consumers get them from its disk, also without a broker. The source
        connects again after every failure, for ever, and `meshfold status` says why it is not connected.

        Only good readings become events, in the order in which they were read. Each change of a tag's
        quality goes to the route `STREAM-quality`. A record that cannot be used goes to `STREAM-refused`,
        and stops nothing.

        The result is `ready` while the source is connected. Its `counters` have the readings that were
        `published`, `repeated`, `refused` or `not_good`, and the `connections`, `failures` and `gaps`.

        :param name: of its saved position: up to 64 of `a-z 0-9 _ -`
        :param failover: run it on only one of the nodes that declare it:
            the leader of the election `connectors/NAME`. Recent ids stay on each node
        :param linger: the least time between two transactions, unless the source has a backlog.
            More saves CPU time. The `linger` of the route raises it, up to a minute
        :param silent_after: the time without a reading after which a tag is bad. None: never
        :param ahead_max: refuse a reading whose time is further ahead of this node's clock. None: accept all
        :param ids_max: how many ids of readings are remembered, to drop repeats
        :param setpoints: a binding with `acknowledged=True`. Its requests are written to the tag that their
            key names, within three seconds of their arrival and while their asker waits, or never. They are
            `refused` while the device is away, and if less than a second of that time is left
        :raises WiringError: if an argument is invalid, the name is taken, the route is not durable, another
            source has one of its tags on that route, or this node is a replica, has a temporary folder, reads
            the route, or shares it with other options
        :raises GrantDenied: if this node does not own the route and the two beside it
        """
        from meshfold_mesh.connecting.options import SourceOptions

        options = SourceOptions.of(
            name,
            source,
            into,
            failover=failover,
            linger=linger,
            silent_after=silent_after,
            ahead_max=ahead_max,
            ids_max=ids_max,
            setpoints=setpoints,
        )

        return self._declare(
            f"the source {name}", lambda session: self._connectors(session).source(source, options)
        )

    def sink(
        self,
        name: str,
        sink: Sink,
        *,
        of: Route[Any],
        retry: Retry | None = None,
        since: Since = None,
        failover: bool = False,
        lease: Duration = LEASE_S,
        batch: int | None = None,
        linger: Duration | None = None,
        timeout: Duration = "30s",
    ) -> Consumer:
        """Write the events of a durable route to another system.

        It works before and after the node is entered.

        The sink is a consumer that gets the events of a key in order. While its peer is down they wait in the
        store, for as long as the route keeps them. It connects again after every failure, for ever, and
        `meshfold status` says why it is not connected. An event that it rejects becomes a dead letter, and
        stops nothing: see `meshfold consumer show`. If the peer stores the offset with the events, that one
        counts, and each event is written once.

        The result is `ready` when the sink has connected. Its `counters` are those of a handler. For this
        process they also have the events that were `written` or `rejected`, and the `batches`, `connections`
        and `failures`.

        :param name: up to about 40 of `a-z 0-9 _ -`
        :param retry: how often a write that fails is tried again, in halves, before its event becomes a dead
            letter. A peer that cannot be connected uses up no attempt. None: for ever
        :param since: where it begins without an offset, as for `pipeline`
        :param failover: run it on one of the nodes that declare this name,
            with its offset and dead letters at the broker
        :param lease: with failover, as for `pipeline`
        :param batch: the most events of one write. None: the sink's attribute `batch`, else 1,000
        :param linger: how long an event waits for a full batch. None:
            the sink's attribute `linger`, else 100 ms
        :param timeout: the time after which a write has failed
        :raises WiringError: if an argument is invalid, the name is taken, the route is not durable,
            or this node is a replica
        :raises GrantDenied: as for `on`
        """
        from meshfold_mesh.connecting.options import SinkOptions

        options = SinkOptions.of(
            name,
            sink,
            of,
            retry=retry,
            since=since,
            failover=failover,
            lease=lease,
            batch=batch,
            linger=linger,
            timeout=timeout,
        )
        return self._declare(
            f"the sink {name}",
            lambda session: self._connectors(session).sink(sink, options, session.start_handler),
            consumer=name,
        )

    def _connectors(self, session: Session) -> ConnectorRuns:
        from meshfold_mesh.connecting.runs import ConnectorRuns

        if self._replica is not None:
            raise WiringError(
                "each replica would run the connector",
                fix="give it a node of its own, or several with failover=True",
                item="replicas",
            )
        with self._bridging:
            reporter = session.reporter
            reporter.connectors = reporter.connectors or ConnectorRuns(
                session.me,
                session.trust,
                session.handler_scope,
                session.store.routes,
                self.share,
                session.bridges.write_servers,
                self.election,
            )
            return reporter.connectors
