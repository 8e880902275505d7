"""All figures of a node in one document. Metrics, health and `meshfold top` are made from it.

It is made in the node's event loop, so that the figures are consistent. There is at most one row for each route and direction.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from meshfold.core import Graph
from meshfold.mesh.live.bridges import Bridges
from meshfold.mesh.member.runtime import Runtime
from meshfold.mesh.node.failover import Failover
from meshfold.mesh.presence.heartbeat_receiver import HeartbeatReceiver
from meshfold.mesh.voter.voter_role import VoterRole

__all__ = ("MetricsSnapshot", "queue_rows")


class MetricsSnapshot:
    """Makes the document of one node."""

    def __init__(
        self,
        runtime: Runtime,
        bridges: Bridges,
        receiver: HeartbeatReceiver,
        voter: VoterRole,
        failover: Failover,
        outboxes: Callable[[], list[dict[str, Any]]],
    ) -> None:
        self._runtime = runtime
        self._bridges = bridges
        self._receiver = receiver
        self._voter = voter
        self._failover = failover
        #: returns the counters of the outboxes, with a row for each route
        self.outboxes = outboxes

    def document(self, may_read: Callable[[str], bool] = lambda route: True) -> dict[str, Any]:
        """Return the document, with the routes that may be read. `may_read` gets their short form."""
        runtime = self._runtime
        control = self._voter.control
        echo_s = self._receiver.echo_age_s()
        return {
            "node": runtime.name,
            "mesh": runtime.context.mesh,
            "id": runtime.identity.tag.hex(),
            "incarnation": runtime.graph.incarnation.hex(),
            "started_ms": runtime.started_ms,
            "connected": runtime.transport.connected,
            "grants": len(runtime.grants),
            "grants_expire_ms": min(
                (link.not_after_ms for grant in runtime.grants.values() for link in grant.links),
                default=None,
            ),
            "expires_ms": {"identity": runtime.identity.not_after_ms, **self._voter.expires_ms},
            "echo_age_s": None if echo_s is None else round(echo_s, 3),
            "members": list(self._member_rows()),
            "bridges": [row for row in self._bridge_rows() if may_read(row["route"])],
            "queues": [row for row in queue_rows(runtime.graph) if may_read(row["route"])],
            "outboxes": [row for row in self.outboxes() if may_read(row["route"])],
            "work": [row for row in self._failover.figures() if may_read(row["route"])],
            "rejected": dict(runtime.refusals.rejected),
            "denials": runtime.refusals.denials,
            "failures": runtime.graph.failures()[0],
            "transport": dict(runtime.transport.counters()),
            "spans": runtime.recorder.counters(),
            "traces": {
                route: one for route, one in runtime.recorder.recent_traces().items() if may_read(route)
            },
            "groups": self._voter.status(),
            "voter": {"trouble": control.log.trouble()} if control is not None else None,
        }

    def _member_rows(self) -> Iterator[dict[str, Any]]:
        runtime = self._runtime
        for one in runtime.directory.members():
            member = runtime.directory.lookup(bytes.fromhex(one.id))
            if member and not (one.left or runtime.is_ours(member) or runtime.is_retired(member)):
                yield {"name": one.name, "alive": one.alive, "age_s": one.age_ms / 1000}
        if (expected := self._voter.expected) is not None:
            for identity in expected.unheard():
                yield {"name": identity.name, "alive": False, "age_s": expected.listened_s}

    def _bridge_rows(self) -> Iterator[dict[str, Any]]:
        now_ns = self._runtime.clock.mono_ns()

        def row(bridge: Any, direction: str, **own: Any) -> dict[str, Any]:
            counters = bridge.counters
            return {
                "route": bridge.route.text,
                "dir": direction,
                "state": bridge.state,
                "events": counters["delivered"],
                "frames": counters["frames"],
                "pending": counters["pending"] if direction == "out" else 0,
                "dropped": counters["dropped"],
                "keys_evicted": self._runtime.graph.flow.keys_evicted(bridge.route),
                **own,
            }

        for out in self._bridges.outgoing.values():
            yield row(out, "out", stalled_s=round(out.stalled_s(), 3), rate_hz=None, latency=None)
        for into in self._bridges.readers():
            yield row(
                into, "in", stalled_s=0.0, rate_hz=into.rate.rate_hz(now_ns), latency=into.rate.histogram()
            )


def queue_rows(graph: Graph) -> list[dict[str, Any]]:
    """Return the edges of a graph, summed by route and kind, because a program may open and close any number of streams."""
    sums: dict[tuple[str, str], dict[str, Any]] = {}
    for edge in graph.flow.edges():
        if edge.kind == "tap":
            continue
        row = sums.setdefault(
            (edge.route.text, edge.kind),
            {"route": edge.route.text, "kind": edge.kind, "dropped": {}}
            | dict.fromkeys(("edges", "offered", "delivered", "depth", "waiting"), 0),
        )
        row["edges"] += 1
        row["offered"] += edge.counters.offered
        row["delivered"] += edge.counters.delivered
        row["depth"] += edge.counters.pending
        # An operator holds events on purpose, so they are no backlog.
        row["waiting"] += edge.counters.pending if edge.operator is None else 0
        for reason, count in edge.counters.dropped.items():
            row["dropped"][reason] = row["dropped"].get(reason, 0) + count
    return list(sums.values())
