"""What the tests of links share: a simulated path between two endpoints, and real meshes around a relay."""

import asyncio
import contextlib
import heapq
import json
import random
import sqlite3
import subprocess
import sys
import time
from collections.abc import AsyncGenerator, Generator
from pathlib import Path
from typing import Any

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.storing import COUNTS, POLL_S, collect, eventually
from mesh.tests.support.waiting import WAIT_S
from meshfold.core import Route
from meshfold.mesh import Node
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.flow_totals import ACCOUNTING
from meshfold_mesh.protocol.links import (
    LINK_ADMIT,
    LINK_INVITE,
    LINK_JOIN,
    LINK_PLAN,
    AdmitSite,
    InviteSites,
    JoinSite,
    LinkedSite,
    LinkPlanQuery,
    PlannedLink,
)
from meshfold_mesh.protocol.route_rows import ROWS, RowsQuery
from meshfold_mesh.protocol.rules import RULES_APPLY, RULES_EXPORT, RulesQuery, RulesText
from meshfold_mesh.rules.verbs import spell
from meshfold_mesh.sites import LinkFolder, LinkRules
from meshfold_mesh.sites.connection.relay_access import RelayAccess
from meshfold_mesh.sites.endpoint import Endpoint, Now
from meshfold_mesh.sites.messages import Bundle
from meshfold_mesh.sites.server import run_links
from meshfold_mesh.sites.state.folder import LinkSettings
from meshfold_mesh.sites.state.journal import LinkJournal
from meshfold_mesh.transport import Login, NatsTransport
from meshfold_mesh.transport.broker import Permissions
from meshfold_mesh.transport.broker.server import find_server, guarded
from meshfold_security import NodeKeys
from meshfold_security.tunnel import Card, LinkKey, Tunnel

RULES = LinkRules(routes=("read.logical.edge.line.>",), interval_s=0.2, retention_bytes=2**24)
Pair = tuple[LocalMesh, LocalMesh]
LINK_NODE = "link-1"
MARKER = b"what the relay must not see"


class End:
    """A real endpoint, tunnel and journal. Lists stand for the store of its mesh. `restart` starts it."""

    def __init__(self, rules: LinkRules, rng: random.Random) -> None:
        self.rules = rules
        self.rng = rng
        self.key = LinkKey(rng.randbytes(32))
        self.card = Card(self.key.sign_pub, rng.randbytes(16), bytes(32), bytes(32), self.key.tunnel_pub)
        self.peer = self.card
        self.joins = False
        self.now = Now(0, 0)
        self.db = sqlite3.connect(":memory:")
        self.backup = sqlite3.connect(":memory:")
        self.published: dict[str, list[Bundle]] = {}
        self.stored: dict[str, list[Bundle]] = {}
        self.denied: set[str] = set()
        #: False: the store of its mesh takes nothing
        self.stores = True
        self.quota_bytes: int | None = None
        #: bundles in each run
        self.run_length = 1

    def restart(self, *, from_backup: bool = False) -> None:
        self.db.rollback()
        if from_backup:
            self.backup.backup(self.db)
        self.journal = LinkJournal(self.db)
        self.journal.run_clock(lambda: self.now.mono_ms)
        self.tunnel = Tunnel(self.key, self.card, self.peer, joins=self.joins)
        self.endpoint = Endpoint(
            self.tunnel,
            self.journal,
            self.rules,
            may_leave=lambda route: route not in self.denied,
            refusal=lambda route: "denied" if route in self.denied else "",
            new_id=lambda: self.rng.randbytes(8),
            quota_bytes=self.quota_bytes,
        )

    def publish(self, route: str, size_bytes: int = 1000) -> None:
        bundles = self.published.setdefault(route, [])
        voucher = MARKER * 20 + bytes([len(bundles) // 50 % 256])
        bundles.append(Bundle(10, voucher, MARKER + self.rng.randbytes(size_bytes)))

    def poll(self, now: Now) -> list[bytes]:
        journal = self.journal
        for route, bundles in self.published.items():
            channel = journal.outgoing.get(route) or journal.add_channel(
                route, self.rng.randbytes(8), outgoing=True, latest=False
            )
            for bundle in bundles[channel.head.bundles :]:
                journal.append(channel, bundle)
                channel.open_run.bundles = channel.head.bundles % self.run_length
                journal.end_run(channel, 0 if channel.open_run.bundles else self.run_length)
        for route, channel in journal.incoming.items():
            while self.stores and (number := journal.unstored(channel)) is not None:
                self.stored.setdefault(route, []).append(journal.bundle(channel, number))
                journal.stored(channel, number)
        return self.endpoint.poll(now)


class Simulation:
    """Two ends, and a path that loses, repeats and reorders. A step is one interval."""

    def __init__(self, seed: int, rules: LinkRules) -> None:
        self.rng = random.Random(seed)
        self.ends = self.a, self.b = End(rules, self.rng), End(rules, self.rng)
        self.a.peer = self.b.card
        self.b.peer = self.a.card
        self.b.joins = True
        self.a.restart()
        self.b.restart()
        self.now = Now(0, 0)
        self.loss = self.reordering = 0.0
        self.delay_steps = 1
        #: larger messages are withheld
        self.size_max = 2**20
        self.seen: list[bytes] = []
        self._steps = 0
        self._path: list[tuple[int, float, int, bytes]] = []

    def step(self, steps: int = 1) -> None:
        for _ in range(steps):
            self._steps += 1
            at_ms = self._steps * self.a.rules.interval_ms
            self.now = self.a.now = self.b.now = Now(at_ms, at_ms)
            while self._path and self._path[0][0] <= self._steps:
                _, _, to, message = heapq.heappop(self._path)
                self.ends[to].endpoint.receive(message, self.now)
            for index, end in enumerate(self.ends):
                for message in end.poll(self.now):
                    self._carry(1 - index, message)

    def _carry(self, to: int, message: bytes) -> None:
        rng = self.rng
        self.seen.append(message)
        for _ in range(
            0
            if rng.random() < self.loss or len(message) > self.size_max
            else 1 + (rng.random() < self.reordering)
        ):
            late = rng.randrange(40) if rng.random() < self.reordering else 0
            order = rng.random() if self.reordering else len(self.seen)
            heapq.heappush(self._path, (self._steps + self.delay_steps + late, order, to, message))

    def settle(self) -> None:
        """Fix the path, and check that both ends come to the same digests."""
        self.loss = self.reordering = 0.0
        self.step(120)
        for sender, receiver in (self.ends, self.ends[::-1]):
            for route, channel in sender.journal.outgoing.items():
                other = receiver.journal.incoming[route]
                assert channel.head == channel.theirs == other.head == other.theirs

    def inject(self, sender: End, *messages: Any) -> None:
        """Put any messages on the line of an end, as if its endpoint had sent them."""
        for message in messages:
            sender.endpoint._connection.send(message, self.now)

    def close(self) -> None:
        for end in self.ends:
            end.db.close()
            end.backup.close()


@contextlib.contextmanager
def relay_server(folder: Path, *options: str) -> Generator[str]:
    """Run a NATS server, and yield its URL."""
    command = guarded(find_server(), "-a", "127.0.0.1", "-p", "-1", "--ports_file_dir", str(folder), *options)
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
        try:
            url = ""
            deadline = time.monotonic() + WAIT_S
            while not url:
                assert time.monotonic() < deadline
                time.sleep(POLL_S)
                with contextlib.suppress(OSError, ValueError):
                    url = json.loads((folder / f"nats-server_{process.pid}.ports").read_text())["nats"][0]
            yield url
        finally:
            process.kill()


@contextlib.asynccontextmanager
async def site(folder: Path, name: str) -> AsyncGenerator[LocalMesh]:
    with LocalMesh(folder / name, name=name) as mesh:
        async with mesh.node("hub"):
            yield mesh


def table_of(rules: LinkRules, **more: object) -> str:
    """Return the lines of a table of `[links]`."""
    routes = {
        "sends": rules.routes,
        "accepts": rules.accept,
        "newest_first": rules.newest_first,
        "metadata_first": rules.metadata_first,
    }
    keys: dict[str, object] = {key: list(map(spell, patterns)) for key, patterns in routes.items()}
    keys |= {
        "interval": f"{round(1000 * rules.interval_s)}ms",
        "retention_bytes": f"{rules.retention_bytes}B",
    }
    keys |= {"blind": rules.blind, **more}
    return "".join(key + " = " + json.dumps(value).replace('":', '" =') + "\n" for key, value in keys.items())


async def declare(mesh: LocalMesh, link: str, lines: str) -> None:
    """Add a table of `[links]` to the rules of a mesh, or replace it."""
    async with mesh.node("operator") as operator:
        tables = (await operator.admin.query(RULES_EXPORT, RulesQuery())).text.split("[links.")[1:]
        kept = [table for table in tables if not table.startswith(f"{link}]")]
        text = "".join(f"[links.{table}" for table in (*kept, f"{link}]\n{lines}"))
        await operator.admin.query(RULES_APPLY, RulesText(text))


async def connect(
    one: LocalMesh, other: LocalMesh, relay: str, rules: LinkRules = RULES, **more: object
) -> None:
    """Let the second mesh join the first. Both have their folders afterwards, although no end has run."""
    await declare(one, other.name, table_of(rules, relay=relay, **more))
    await declare(other, one.name, table_of(rules, **more))
    async with one.node("operator") as inviting, other.node("operator") as joining:
        made = await inviting.admin.query(LINK_INVITE, InviteSites(other.name, one.name))
        await joining.admin.query(LINK_JOIN, JoinSite(made.token, other.name))
    link, site = await _prepare(other, one.name)
    tunnel = Tunnel(LinkKey(link.seed), link.card, site.card, joins=True, application=site.application)
    await _prepare(one, other.name, tunnel.call())


async def _prepare(mesh: LocalMesh, name: str, hello: bytes = b"") -> tuple[PlannedLink, LinkedSite]:
    async with mesh.node(LINK_NODE) as node:
        if hello:
            await node.admin.query(LINK_ADMIT, AdmitSite(name, hello))
        plan = await node.admin.query(LINK_PLAN, LinkPlanQuery())
    (link,) = (link for link in plan.links if link.table.name == name)
    (site,) = (site for site in plan.sites if site.name == name)
    folder = LinkFolder(mesh.state_dir, name)
    with folder.running():
        folder.prepare(LinkSettings.of(link, site))
    return link, site


@contextlib.asynccontextmanager
async def pair(folder: Path, relay: str, rules: LinkRules = RULES) -> AsyncGenerator[Pair]:
    async with site(folder, "oslo") as oslo, site(folder, "bergen") as bergen:
        await connect(oslo, bergen, relay, rules)
        yield oslo, bergen


@contextlib.asynccontextmanager
async def end(mesh: LocalMesh, *, login: Login | None = None) -> AsyncGenerator[Node]:
    """Run all links of a mesh."""
    async with mesh.node(LINK_NODE) as node, asyncio.TaskGroup() as tasks:
        task = tasks.create_task(run_links(parts_of(node).site_parts(), node, RelayAccess(login or Login())))
        try:
            yield node
        finally:
            task.cancel()


def folder_of(mesh: LocalMesh, other: LocalMesh) -> LinkFolder:
    return LinkFolder(mesh.state_dir, other.name)


async def arrivals(
    mesh: LocalMesh, count: int, r: Route[Any] = COUNTS, site: str = "oslo", **options: Any
) -> list[Any]:
    r = r.at_site(site)
    async with mesh.node("reader") as reader:
        events = collect(reader, r)
        bridge = await reader.bridge.read(r, **options).ready(WAIT_S)
        await eventually(lambda: len(events) >= count and bridge.counters["caught_up"])
        assert not any(
            row.unexplained
            for row in (await reader.admin.query(ROWS, RowsQuery(ACCOUNTING), node="reader")).flow
        )
    return events


async def command(mesh: LocalMesh | Path, *words: str) -> asyncio.subprocess.Process:
    context = str(mesh) if isinstance(mesh, Path) else mesh.name
    line = guarded(sys.executable, "-m", "meshfold", "link", *words, "--json", "--context", context)
    return await asyncio.create_subprocess_exec(*line, stdout=asyncio.subprocess.PIPE)


async def document(process: asyncio.subprocess.Process, code: int = 0) -> Any:
    out, _ = await asyncio.wait_for(process.communicate(), WAIT_S)
    assert process.returncode == code
    return json.loads(out)


def forge(rng: random.Random, real: bytes, other: bytes) -> bytes:
    """Return a message that is changed, cut, extended, spliced, invented or repeated."""
    at = rng.randrange(len(real))
    flipped = real[:at] + bytes([real[at] ^ 1 << rng.randrange(8)]) + real[at + 1 :]
    return rng.choice(
        (flipped, real[:at], real + b"\0", real[:at] + other[at:], real[:12] + rng.randbytes(at), other)
    )


async def broker_client(mesh: LocalMesh) -> NatsTransport:
    """Connect with every right that the owner of a broker has."""
    assert mesh.context is not None and mesh.context.authority_dir is not None
    keys = NodeKeys.generate()
    jwt = AuthorityFolder.open(mesh.context.authority_dir).mint_login(
        keys.login_pub,
        name="broker",
        permissions=Permissions(pub=(">",), sub=(">",)),
        expires_s=int(time.time()) + 3600,
    )
    client = NatsTransport(
        mesh.context.url,
        name="broker",
        login=Login(jwt=lambda: jwt, sign=keys.login_sign),
        inbox_prefix="broker",
    )
    await client.connect()
    return client
