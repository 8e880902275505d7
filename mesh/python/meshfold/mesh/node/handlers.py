"""Answers the queries that every node answers: status, catalog, flow, latest, why, trace, vitals, refusals, explain, audit.

Queries about the graph itself are in `graph_queries.py`. Each answer has only what the sender's grants allow it to see.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import socket
from collections.abc import Callable
from dataclasses import asdict
from typing import Any

from meshfold.core import Address, Event, event_document
from meshfold.core.errors import WiringError
from meshfold.core.model.registry import Action
from meshfold.mesh.live.bridges import Bridges
from meshfold.mesh.member.authorization import (
    administers,
    missing_grant,
    require_admin,
)
from meshfold.mesh.member.runtime import Runtime
from meshfold.mesh.node.failover import Failover
from meshfold.mesh.node.graph_queries import GrantedSight
from meshfold.mesh.node.metrics_snapshot import MetricsSnapshot, queue_rows
from meshfold.mesh.node.producers import Producers
from meshfold.mesh.node.short_values import short_event
from meshfold.mesh.presence.discovery import Discovery
from meshfold.mesh.presence.heartbeat_receiver import HeartbeatReceiver
from meshfold.mesh.protocol.flow_totals import totals_of
from meshfold.mesh.protocol.lineage import DEPTH_MAX, LineageWalk, filter_causes
from meshfold.mesh.rpc.clock_check import ClockCheck
from meshfold.mesh.rpc.election import MeshElectorate
from meshfold.mesh.rpc.requester import Requester
from meshfold.mesh.rpc.responder import Responder
from meshfold.mesh.telemetry import find_trace, trace_document
from meshfold.mesh.voter.voter_role import VoterRole
from meshfold.security import Identity

__all__ = ("NodeHandlers",)


class NodeHandlers:
    """Answers queries at one node."""

    def __init__(
        self,
        runtime: Runtime,
        requester: Requester,
        responder: Responder,
        bridges: Bridges,
        receiver: HeartbeatReceiver,
        discovery: Discovery,
        clock_check: ClockCheck,
        voter: VoterRole,
        metrics: MetricsSnapshot,
        failover: Failover,
        electorate: MeshElectorate,
        delay_ms: Callable[[], int],
    ) -> None:
        self._runtime = runtime
        self.producers = Producers(runtime, requester, discovery)
        self._bridges = bridges
        self._receiver = receiver
        self._clock_check = clock_check
        self._voter = voter
        self._metrics = metrics
        self._failover = failover
        self._electorate = electorate
        self._delay_ms = delay_ms
        self._host = socket.gethostname()
        for command, handler in {
            "status": self.status,
            "catalog": self.catalog,
            "flow": self.flow,
            "latest": self.latest,
            "why": self.why,
            "trace": self.trace,
            "vitals": self.vitals,
            "refusals": self.refusals,
            "explain": self.explain,
            "audit": self.audit,
            "durable_position": self.durable_position,
        }.items():
            responder.answers(command, handler)

    async def durable_position(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """How far this node has read what the sender has stored on a route, and whether it finds nothing more."""
        bridge = self._bridges.stored.get(str(args.get("route")))
        with contextlib.suppress(ValueError):
            if (
                bridge is not None
                and self._runtime.book.decide(sender.tag, Action.OWN, bridge.route.addr).allowed
            ):
                seq = bridge.last_seq(sender.tag, bytes.fromhex(str(args.get("incarnation"))))
                return {"seq": seq, "idle": bridge.counters["caught_up"]}
        return {"seq": None, "idle": False}

    def _may(self, sender: Identity, action: Action, address: Address) -> bool:
        return GrantedSight(self._runtime, sender).sees(action, address)

    def _may_read(self, sender: Identity) -> Callable[[str], bool]:
        """A check whether the sender may read the metadata of a route. There is none to read of an event without a route."""
        return lambda route: bool(route) and self._may(sender, Action.META_READ, Address.parse(route))

    def _require_any_grant(self, sender: Identity) -> None:
        runtime = self._runtime
        if not runtime.is_ours(sender) and not runtime.book.grants_of(sender.tag):
            raise missing_grant(sender, Action.META_READ, "", "query this mesh")

    async def status(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Answer `status`: this node, the members it knows, and its problems."""
        self._require_any_grant(sender)
        runtime = self._runtime
        control = self._voter.control
        return {
            "name": runtime.name,
            "id": runtime.identity.tag.hex(),
            "incarnation": runtime.graph.incarnation.hex(),
            "pid": os.getpid(),
            "host": self._host,
            "site": runtime.subjects.site,
            "server": str(runtime.transport.server.get("server_name") or ""),
            "disk": self._disk(),
            "now_ms": runtime.clock.now_ms(),
            "delay_ms": self._delay_ms(),
            "members": [asdict(one) for one in runtime.directory.members()],
            "groups": await control.groups() if control is not None else [],
            "campaigns": self._electorate.campaigns(),
            "leads": self._electorate.leads(),
            "problems": self._problems(),
            "journals": list(filter(self._may_read(sender), self._voter.journals())),
            "failures": sum(graph.failures()[0] for graph in self._failover.graphs()),
            "work": [row for row in self._failover.figures() if self._may_read(sender)(row["route"])],
            "rejected": dict(runtime.refusals.rejected),
            "transport": dict(runtime.transport.counters()),
            "spans": runtime.recorder.counters(),
        }

    def _disk(self) -> dict[str, int] | None:
        """Free and total bytes of the disk with this node's state. None if the folder cannot be reached."""
        try:
            usage = shutil.disk_usage(self._runtime.context.state_dir)
        except OSError:
            return None
        return {"free": usage.free, "total": usage.total}

    def _problems(self) -> list[str]:
        runtime = self._runtime
        control = self._voter.control
        problems = runtime.problems.lines()
        if control is not None and (disk := control.log.disk_trouble()):
            problems.append(f"voter {runtime.name} takes no part: {disk}; make room, or replace the disk")
        problems += self._clock_check.problems()
        for name in self._voter.silent_members():
            if failure := runtime.directory.failure(name):
                problems.append(f"{name} has failed and ended: {failure}; see its log, and start it again")
                continue
            votes = any(one.name == name for one in runtime.voters)
            command = f"voter replace {name} NEW --key-file FILE" if votes else f"node retire {name}"
            problems.append(
                f"{name} is silent: check its process and its network; if it is gone for good: `meshfold {command}`"
            )
        for tag, why in runtime.opener.starts.fenced.items():
            name = runtime.directory.name_of(tag)
            problems.append(
                f"ALARM: two copies of {name}, both refused: {why}; "
                f"choose the one that goes on: meshfold node decide {name} INCARNATION"
            )
        return problems

    async def catalog(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Answer `catalog`: the routes whose metadata the sender may read. Those that this node sends to plain readers are `live`."""
        graphs = self._failover.graphs()
        specs = [term.spec for term in self._failover.terms()]
        read = {one.route.address for one in self._bridges.readers()}
        read.update(route.address for spec in specs for route in spec.inputs)
        shared = {*self._bridges.outgoing, *(route.address for spec in specs for route in spec.outputs)}
        routes = {route.address: route for spec in specs for route in (*spec.inputs, *spec.outputs)}
        routes |= {route.address: route for route in self._runtime.graph.routes()}
        rows = [
            {
                "route": route.text,
                "address": address,
                "schema": route.schema.descriptor(),
                "schema_id": route.schema.id.hex(),
                "secrecy": route.secrecy,
                "direction": "share" if address in shared else "read" if address in read else "local",
                "live": self._bridges.shared(address) is not None,
                "published": sum(
                    graph.flow.published(own) for graph in graphs if (own := graph.flow.route(route.tag))
                ),
            }
            for address, route in sorted(routes.items())
            if self._may(sender, Action.META_READ, route.addr)
        ]
        return {"routes": rows}

    async def flow(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Answer `flow`: the accounting of every route that this node reads and whose metadata the sender may read.

        `local` has the readers inside this node and its tasks that have dropped events or have a backlog, such as streams and windows.
        `outboxes` has the routes of this node with a backlog of `batches` that the broker has not stored yet.
        With `values` it has the latest values as text, for routes that the sender may open. With `only`, a text of routes and
        spaces, it may leave out the others. With `totals` it has their sums instead of the rows, and the number of `shared` routes.
        """
        self._require_any_grant(sender)
        self._receiver.note_silent()
        rows: list[dict[str, Any]] = []
        only = set(str(args.get("only", "")).split())
        for bridge in self._bridges.readers():
            if only and bridge.route.text not in only:
                continue
            if not self._may(sender, Action.META_READ, bridge.route.addr):
                continue
            found = self._with_producers(bridge.flow(self._runtime.name))
            if args.get("values") and self._may(sender, Action.PAYLOAD_OPEN, bridge.route.addr):
                text = short_event(bridge.latest())
                found = [{**row, "latest": text} for row in found]
            rows += found
        may_read = self._may_read(sender)
        local = queue_rows(self._runtime.graph)
        for term in self._failover.terms():
            rows += [row for row in self._with_producers(term.flow()) if may_read(row["route"])]
            local += [row | {"task": term.spec.name.text} for row in queue_rows(term.graph)]
        local = [row for row in local if (row["dropped"] or row["waiting"]) and may_read(row["route"])]
        outboxes = [
            {"route": row["route"], "batches": row["backlog"]}
            for row in self._metrics.outboxes()
            if row["backlog"] and may_read(row["route"])
        ]
        if args.get("totals"):
            shared = sum(
                self._may(sender, Action.META_READ, one.route.addr) for one in self._bridges.outgoing.values()
            )
            return {"routes": [], "totals": totals_of(rows, local), "shared": shared, "outboxes": outboxes}
        unexplained = sum(abs(row["unexplained"]) for row in rows)
        return {"routes": rows, "local": local, "outboxes": outboxes, "unexplained": unexplained}

    def _with_producers(self, rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
        newest = {(row["route"], row["producer"]): row for row in rows}
        return [
            row | self._producer(row, newest=newest[row["route"], row["producer"]] is row) for row in rows
        ]

    def _producer(self, row: dict[str, Any], *, newest: bool) -> dict[str, Any]:
        """The name of a row's producer, and whether its incarnation has ended. One that is only `silent` may still run."""
        sender = row.get("sender", row["producer"])
        directory = self._runtime.directory
        tag = bytes.fromhex(sender)
        if not sender or sender != row["producer"]:
            # The reader waits for a producer, or the producer is a task, which outlives its nodes.
            runs = True
        elif "sender" in row and directory.incarnation(tag) is None:
            # A reader of the store gets no heartbeats. It only knows that an incarnation has a successor.
            runs = newest
        else:
            runs = directory.alive(tag) and directory.incarnation(tag) == bytes.fromhex(row["incarnation"])
        found: dict[str, Any] = {"producer_name": directory.name_of(tag), "ended": not runs}
        if directory.silent(tag) and directory.incarnation(tag) == bytes.fromhex(row["incarnation"]):
            found["silent"] = bool(row["unknown_tail"])
        # It was only silent.
        return found | {"unknown_tail": 0} if runs and "sender" in row else found

    async def latest(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Answer `latest`: the latest event of a route, if the sender may open its payload."""
        sight = GrantedSight(self._runtime, sender)
        address = Address.parse(str(args.get("route", "")))
        # The grant is checked first: who may not read a route does not learn whether it is here.
        sight.require_address(Action.PAYLOAD_OPEN, address)
        event = self._newest(address)
        return {"event": event_document(event) if event is not None and sight.opens(event) else None}

    def _newest(self, address: Address) -> Event[Any] | None:
        graphs = self._failover.graphs()
        found = [graph.latest(route) for graph in graphs if (route := graph.flow.route(address.tag))]
        if not found:
            raise WiringError(
                f"{self._runtime.name} does not know route {address.short}",
                fix="`meshfold route ls` lists them",
                item=address.short,
            )
        return max((one for one in found if one is not None), key=lambda one: one.ingest_time, default=None)

    async def why(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Answer `why`: the causes of an event on all nodes, without those of routes whose metadata the sender may not read."""
        self._require_any_grant(sender)
        tree = await self.causes(str(args.get("event", "")), depth := int(args.get("depth", DEPTH_MAX)))
        if args.get("sites") and self._runtime.is_ours(sender) and not tree["route"]:
            # The end of a link passes on the query of another site.
            await self.producers.complete(tree, self.causes, depth)
        return filter_causes(tree, self._may_read(sender))

    async def causes(self, event: str, depth: int = DEPTH_MAX) -> dict[str, Any]:
        """Return the tree of causes, beginning at this node. See `LineageWalk.walk`."""
        runtime = self._runtime
        tasks = {term.spec.name.text: term.graph for term in self._failover.terms()}
        walk = LineageWalk(runtime.graph, tasks, runtime.directory.name_of, self.producers.ask)
        return await walk.walk(event, depth)

    async def trace(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Answer `trace`: the recorded spans of a trace, named by its id, or the newest of an event or a route."""
        self._require_any_grant(sender)
        recorder = self._runtime.recorder
        try:
            wanted = bytes.fromhex(str(args.get("trace", ""))) or None
        except ValueError:
            raise WiringError(
                f"{args.get('trace')!r} is not a trace id", fix="32 hex digits", item="trace"
            ) from None
        records = recorder.kept()
        found = find_trace(
            records, trace=wanted, event=str(args.get("event", "")), route=str(args.get("route", ""))
        )
        if found is None:
            return {"trace_id": None, "event": None, "spans": []}
        document = trace_document(
            records,
            found.trace,
            recorder.attributes,
            service=self._runtime.name,
            may_read=self._may_read(sender),
        )
        return {**document, "event": found.event}

    async def vitals(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Answer `vitals`: the figures of this node, with the routes whose metadata the sender may read."""
        self._require_any_grant(sender)
        return self._metrics.document(self._may_read(sender))

    async def audit(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Answer `audit`: the last lines of the audit log. The sender verifies them itself.

        :raises GrantDenied: if the sender holds no grant with KEY_ADMIN
        """
        runtime = self._runtime
        if not runtime.is_ours(sender):
            require_admin(runtime.book, sender, "read the audit log")
        await runtime.audit.flush()
        tail = await asyncio.to_thread(runtime.audit.tail, int(args.get("count", 200)))
        return tail | {"node": runtime.name, "node_pub": runtime.identity.node_pub.hex()}

    async def refusals(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Answer `refusals`: actions that this node was denied, on routes that the sender may read. KEY_ADMIN on `>` shows all."""
        self._require_any_grant(sender)
        runtime = self._runtime
        may_read = self._may_read(sender)
        everything = runtime.is_ours(sender) or administers(runtime.book, sender)
        return {"refused": [row for row in runtime.refusals.recent if everything or may_read(row["route"])]}

    async def explain(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Answer `explain`: which grant allows or denies a member an action on a route. About others it needs KEY_ADMIN there.

        :raises GrantDenied: if the sender may not know
        """
        self._require_any_grant(sender)
        book = self._runtime.book
        address = Address.parse(str(args.get("route", "")))
        name = str(args.get("who", sender.name))
        if name != sender.name and not self._runtime.is_ours(sender):
            require_admin(book, sender, f"see what {name} may do", (address.text,))
        try:
            action = Action[str(args.get("action", "META_READ"))]
        except KeyError:
            raise WiringError(
                f"unknown action {args.get('action')!r}", fix=f"one of {', '.join(Action.__members__)}"
            ) from None
        identity = self._runtime.directory.by_name(name, book.policy.revoked)
        if identity is None:
            raise WiringError(f"no member named {name!r}", fix="`meshfold status` lists them", item=name)
        decision = book.probe(identity.tag, action, address)
        return {
            "decision": "allowed" if decision.allowed else "denied",
            "because": decision.because,
            "node": name,
            "action": action.name,
            "route": address.short,
        }
