"""Many idle nodes in one process, on the simulated broker and a simulated clock: a whole voter, and members that only exchange
heartbeats and receive the policy."""

from __future__ import annotations

import os
import time
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from meshfold.core import Graph, ManualClock
from meshfold.core.concurrency.scope import Scope
from meshfold.core.ports import Message
from meshfold.mesh.member.directory import HEARTBEAT_S
from meshfold.mesh.member.enrolment import AuthorityFolder, Enrolment
from meshfold.mesh.member.enrolment.local_enrolment import capabilities_for
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.node.local import LocalMesh
from meshfold.mesh.node.session import Session
from meshfold.mesh.telemetry import TelemetrySettings
from meshfold.security import NodeKeys
from meshfold.security.issuer import Issuer
from meshfold.security.policy_keeper import HEARTBEAT_MS
from node_parts import parts_of
from sim_broker import EVERYTHING, SimBroker, SimTransport

__all__ = ("simulate",)

DAY_MS = 86_400_000


class _Metered(SimTransport):
    """Counts the bytes that a server would send, and the processor time of the handlers."""

    received_bytes = 0
    cpu_s = 0.0

    def deliver(self, subscription: Any, message: Message) -> None:
        begun_s = time.thread_time()
        super().deliver(subscription, message)
        self.cpu_s += time.thread_time() - begun_s
        self.received_bytes += len(f"MSG {message.subject} 1 {len(message.data)}\r\n\r\n") + len(message.data)

    async def connect(self, owner: Scope | None = None) -> None:
        """There are no tasks to own."""
        await super().connect()

    async def renew(self) -> None:
        """There is no login."""


async def _member(name: str, hub: Session, like: Enrolment, issuer: Issuer) -> Session:
    """A member with an identity, a grant and its keys, none of which is on disk."""
    keys = NodeKeys.generate()
    now_ms = hub.me.clock.now_ms()
    control = hub.voter.control
    assert control is not None
    identity = issuer.issue_identity(
        node_pub=keys.node_pub,
        wrap_pub=keys.wrap_pub,
        login_pub=keys.login_pub,
        name=name,
        roles=("node",),
        not_before_ms=now_ms,
        not_after_ms=now_ms + DAY_MS,
    )
    grant = issuer.issue_grant(
        keys.node_pub,
        capabilities_for(name),
        not_before_ms=now_ms,
        not_after_ms=now_ms + DAY_MS,
        policy_epoch=0,
    )
    enrolment = replace(like, keys=keys, identity=identity, grants=(grant,))
    graph = Graph(name=name, producer=keys.tag, incarnation=os.urandom(8))
    member = Session(name, hub.me.context, enrolment, graph, TelemetrySettings(), fail=print)
    member.trust.policy.restore(control.policy_store.record.encode(), 0)
    member.policy_sync.install(control.policy_store.packet_for(identity, [grant]))
    await member.connection.transport.connect()
    await member.connection.transport.subscribe(
        hub.connection.subjects.every("p"), member.policy_sync._on_policy
    )
    await member.presence.receiver.start()
    return member


async def simulate(mesh: LocalMesh, count: int, seconds: float) -> dict[str, float]:
    """Run so many nodes for a simulated time, and return what that cost for each second."""
    assert mesh.context is not None and mesh.context.authority_dir is not None
    issuer = AuthorityFolder.open(mesh.context.authority_dir).issuer
    broker = SimBroker(1)
    clock = ManualClock()
    clock.advance(time.time() + 1)
    clients: list[_Metered] = []

    def transport(me: ThisNode, *_: object) -> _Metered:
        clients.append(_Metered(broker, me.name, EVERYTHING, f"_MF.{me.name}"))
        return clients[-1]

    with (
        patch("meshfold.mesh.member.connection._create_transport", transport),
        patch("meshfold.mesh.member.this_node.SystemClock", lambda: clock),
        # What runs by the real clock would count more often the slower this machine is.
        patch("meshfold.mesh.presence.heartbeats.HEARTBEAT_S", DAY_MS),
        patch("meshfold.mesh.voter.key_handlers.HEARTBEAT_MS", DAY_MS),
    ):
        async with mesh.node("hub") as hub:
            nodes = [parts_of(hub)]
            control = parts_of(hub).voter.control
            assert control is not None
            nodes += [
                await _member(f"n{number}", parts_of(hub), hub._enrolment, issuer)
                for number in range(1, count)
            ]
            for beat in range(-3, int(seconds / HEARTBEAT_S)):
                for node, client in zip(nodes, clients, strict=True):
                    if beat == 0:
                        client.received_bytes = 0
                        client.cpu_s = 0.0
                    begun_s = time.thread_time()
                    await node.presence.heartbeats.beat()
                    # For the voter, this is mostly the time of the broker.
                    client.cpu_s += 0 if node is parts_of(hub) else time.thread_time() - begun_s
                if beat * HEARTBEAT_S * 1000 % HEARTBEAT_MS == 0:
                    await control.policy_store.publish()
                await broker.settle()
                clock.advance(HEARTBEAT_S)
            return {
                "bytes_per_node_s": sum(one.received_bytes for one in clients) / seconds / count,
                "alive": sum(member.alive for member in hub.members()) + 1,
                "hear_the_voter": sum(len(node.trust.directory.present()) for node in nodes[1:]),
                "rejected": sum(node.records.refusals.rejected.total() for node in nodes),
                "voter_bytes_s": clients[0].received_bytes / seconds,
                "voter_cores": clients[0].cpu_s / seconds,
                "cores": sum(one.cpu_s for one in clients) / seconds,
            }
