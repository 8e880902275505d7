"""Thousands of devices in a simulated mesh, each for a twentieth of the cost of a `Node`.

A light device has the real `Session` of a node, with its own keys, identity, grants and connection. So the
voters and the readers get the same kinds of queries, heartbeats and entries as from a node. But it runs no
timers, has no disk, does not join with a token, and shares a graph with the others.
"""

import asyncio
import dataclasses
import os
import time
from collections.abc import Iterable
from typing import Any, Final, cast
from unittest.mock import patch

import meshfold as mf
from meshfold.testing import SimulatedMesh
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.graph import Graph
from meshfold_mesh.durable import DurableLog
from meshfold_mesh.durable.entry import EntryHeader, EntryRows, Sealable, pack, progress_batch
from meshfold_mesh.durable.options import ShareOptions
from meshfold_mesh.member.config.find_mesh import find_mesh
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.member.enrolment.enrolment import Enrolment
from meshfold_mesh.member.enrolment.local_enrolment import GRANT_MS, IDENTITY_MS, capabilities_for, sign_login
from meshfold_mesh.member.enrolment.restart_state import RestartState
from meshfold_mesh.node.session import Session
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.telemetry import TelemetrySettings
from meshfold_mesh.transport import Login
from meshfold_native import Report, restore, set_format_level
from meshfold_security import NodeKeys
from meshfold_security.stored import PROGRESS_SCHEMA

__all__ = ("LightDevice", "LightFleet")

STARTING_MAX: Final = 16


class _NoDisk:
    """An `EnrolmentStore` that saves nothing."""

    def __init__(self, restart_state: RestartState) -> None:
        self.restart_state = restart_state

    def __getattr__(self, name: str) -> Any:
        return lambda *_, **__: False


class LightDevice:
    """A member that writes one durable route."""

    def __init__(self, session: Session, route: mf.Route[Any]) -> None:
        self.name = session.me.name
        self._session: Any = session
        self._route = route
        self._seq = self._rows = 0

    async def start(self) -> None:
        """Fetch the keys, declare the route, and send the first heartbeat."""
        session = self._session
        await session.connection.transport.connect()
        await session.presence.credentials._fetch_first()
        # It does not listen to heartbeats.
        session.presence.receiver.has_heard_voter = True
        session.me.reporting.update(session.trust.policy.record.grace_ms)
        await session.policy_sync._subscribe()
        await session.responder.start()
        self._log: DurableLog = session.store.routes.log
        options = ShareOptions.of(self._route)
        self._declared = await self._log.declare(self._route, options.delivery, options.retention)
        session.presence.heartbeats._is_idle = lambda: True
        await self.beat()
        await self.report_progress()

    async def beat(self) -> None:
        """Send a heartbeat, as a node does once a minute, and fetch the keys if that is due."""
        session = self._session
        if session.policy_sync.refresh_needed.is_set():
            session.policy_sync.refresh_needed.clear()
            await session.presence.credentials._refresh(renew_login=False)
        await session.presence.heartbeats.beat()

    async def publish(self, value: object) -> int:
        """Store an event, and return its time."""
        me = self._session.me
        self._seq += 1
        with Graph(producer=me.identity.tag, incarnation=me.graph.incarnation) as graph:
            set_format_level(graph, me.format_level)
            restore(graph, self._route, [], self._seq)
            tap = graph.links.tap(self._route, capacity=1, own=True)
            event = graph.publish(self._route, value)
            batch = tap.drain(1, 1024)
        assert batch is not None
        await self._store(batch, None)
        return event.time

    async def report_progress(self) -> None:
        """Store a progress report, by which windows close."""
        report = Report().waits(self._session.me.reporting.offline_max_ms * 10**6).clock(time.time_ns(), 0, 0)
        await self._store(progress_batch(report.encode()), PROGRESS_SCHEMA)

    async def _store(self, batch: Sealable, schema_id: bytes | None) -> None:
        log = self._log
        while (stamp := log.sealer.stamp(self._route)) is None:
            await asyncio.sleep(1)
            await self.beat()
        frames = log.sealer.seal(self._route, batch, stamp, EntryHeader(), schema_id)
        self._rows += 1
        rows = EntryRows(self._rows, self._rows, batch.count, stamp >> 16, stamp >> 16)
        await log.entry_store.store(self._route, pack(frames), batch.count, self._declared, rows=rows)


class LightFleet:
    """The light devices of one mesh. They run in the process of the test.

    :param voter: the name of the first voter, whose issuer enrols them
    """

    def __init__(self, mesh: SimulatedMesh, voter: str) -> None:
        self.devices: list[LightDevice] = []
        self._folder = mesh.folder(voter)
        self._authority = AuthorityFolder.open(self._folder / "authority")
        self._context, _ = find_mesh(None, None, {"state_dir": str(self._folder)})
        self._graph = Graph(incarnation=os.urandom(8))

    async def start(self, names: Iterable[str], route: mf.Route[Any]) -> None:
        """Add devices. Each writes its own match of a route."""
        waiting = iter(names)

        async def start_next() -> None:
            for name in waiting:
                device = LightDevice(self._session_of(name), route.of(name))
                await device.start()
                self.devices.append(device)

        with patch("meshfold_mesh.transport.connection.PING_S", 600):
            await all_of(start_next() for _ in range(STARTING_MAX))

    def _session_of(self, name: str) -> Session:
        issuer = self._authority.issuer
        now_ms = time.time_ns() // 10**6
        keys = NodeKeys.generate()
        identity = issuer.issue_identity(
            node_pub=keys.node_pub,
            wrap_pub=keys.wrap_pub,
            channel_pub=keys.channel_pub,
            login_pub=keys.login_pub,
            name=name,
            roles=("node",),
            not_before_ms=now_ms,
            not_after_ms=now_ms + IDENTITY_MS,
        )
        grant = issuer.issue_grant(
            keys.node_pub, capabilities_for(name, is_open=False), not_after_ms=now_ms + GRANT_MS
        )
        store = _NoDisk(RestartState(self._folder.with_name("no disk")))
        enrolment = Enrolment(
            keys, identity, (grant,), issuer.trust, self._context.voters, cast("Any", store)
        )
        subjects = Subjects(self._context.cluster, self._context.site)
        jwt = sign_login(self._authority, identity, (grant,), subjects, self._context.voters, now_ms)
        context = dataclasses.replace(self._context, login=Login(jwt=lambda: jwt, sign=keys.login_sign))
        return Session(name, context, enrolment, self._graph, TelemetrySettings(), fail=_fail)


def _fail(error: BaseException) -> None:
    raise error
