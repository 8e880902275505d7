"""A stolen node or site. It runs the real code, changes what that sends, and sends drawn messages besides."""

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Awaitable, Generator
from functools import partial
from random import Random
from typing import Any, Final
from unittest.mock import patch

from msgspec import structs

import meshfold as mf
from mesh.tests.support.forgery import flood_of_gaps, store_reports_as, task_id
from mesh.tests.support.node_parts import parts_of, services_of
from meshfold.core.errors import MeshfoldError
from meshfold.testing import SimulatedMesh
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.model.registry import FrameKind
from meshfold_core.ports.invariants import HasInvariants
from meshfold_core.record_codec import Codec, VersionedCodec
from meshfold_mesh.durable import entry
from meshfold_mesh.durable.entry import EntryHeader, ProducerId, Sections
from meshfold_mesh.durable.position import ProducerPosition
from meshfold_mesh.live.payloads.server import PayloadServer
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.member.introduced import introduce
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.protocol.consumers import (
    CONSUMER_COMMAND,
    CONSUMER_LIST,
    CONSUMER_REGISTER,
    TASK_PROGRESS,
    ConsumerName,
    ListTasks,
    RegisterTask,
    SubmitCommand,
)
from meshfold_mesh.protocol.live import ChunkPart, ChunkQuery
from meshfold_mesh.protocol.producer_groups import DURABLE_JOIN_GROUP, JoinGroup
from meshfold_mesh.protocol.retirements import RETIREMENTS
from meshfold_mesh.protocol.route_statements import ROUTE_STATEMENT
from meshfold_mesh.sites.link import SiteLink
from meshfold_mesh.sites.messages import MESSAGES
from meshfold_native import set_batch_origins
from meshfold_security import Identity, Sealer
from meshfold_testing.invariants import InvariantChecker
from meshfold_testing.machine.scheduler import current
from testing.tests.attack.payloads import HostilePayloads
from testing.tests.attack.plant import (
    CENTRE,
    CONSUMERS,
    CURVE,
    LEVEL,
    LINE,
    LITRES,
    METERS,
    PULSE,
    RELAY,
    SHARED_LINE,
    SHIP,
    THIEF,
)
from testing.tests.attack.records import Records, drawn_time_ns, encode
from testing.tests.attack.reports import Reports, kinds_of_news
from testing.tests.life.neighbours.hostile_requests import declared_calls
from tools.formats import codecs

#: The records that never leave a node or its own voters, by the start of their names.
LOCAL_RECORDS: Final = (
    *("outbox.", "node.", "control.", "authority.", "join.", "backup.", "fence."),
    *("link.channel", "link.totals", "link.cursor", "link.settings"),
)
ROUNDS: Final = 3
TIMEOUT_S: Final = 0.5
#: The probability that a record of the real code is changed, in the last round.
LIES: Final = 0.15
#: The further requests in each round, of the calls that have changed the mesh for the attacker.
FURTHER_REQUESTS: Final = 150
#: With one in so many seeds, a device or a site begins with more gaps than a stage keeps apart.
FLOOD_SEEDS: Final = 5
#: The kinds of progress reports, which are the values of `first_seq`.
REPORT_KINDS: Final = range(1, 2 + max(value for name, value in vars(entry).items() if name.endswith("_SEQ")))
VOTER_RECORDS: Final[tuple[tuple[VersionedCodec[Any], int], ...]] = (
    (ROUTE_STATEMENT, entry.STATEMENT_SEQ),
    (RETIREMENTS, entry.RETIREMENT_SEQ),
)
#: The output of each consumer with failover that a runner may run, and names of real and invented tasks.
OUTPUTS: Final = {LINE: LITRES.of(THIEF), SHARED_LINE: LITRES.of(RELAY)}
TASKS: Final = ("main", "main", "0", "other")
OWN_INPUT: Final = mf.route(f"{THIEF}/own/input", int, retention="30d")


def is_attackers(machine: str) -> bool:
    return machine == THIEF or machine.endswith(f".{SHIP}")


class Attacker:
    """:param kind: `device`, `runner` or `site`"""

    def __init__(self, kind: str, seed: int) -> None:
        self._kind = kind
        self._dice = Random(f"{kind} {seed}")
        self._records = Records(self._dice)
        self._reports = Reports(self._dice, self._records)
        #: by the name of the call, or of the kind of frame or of entry in a report
        self.sent = Counter[str]()
        self._payloads = HostilePayloads(Random(f"payloads {kind} {seed}"), self.sent)
        self._floods = seed % FLOOD_SEEDS == 0 and kind != "runner"
        self._is_lying = False
        self._accepted: dict[str, Call[Any, Any]] = {}
        #: the requests that are being sent, by their `id`
        self._drawn: dict[int, object] = {}
        self._links: list[SiteLink] = []
        #: by the kind of frame: whether it was a box, its subject, and its body
        self._frames: dict[FrameKind, dict[tuple[bool, str], bytes]] = {kind: {} for kind in FrameKind}

    @contextlib.contextmanager
    def installed(self) -> Generator[None]:
        """See what all parties send, and change what the attacker's own code sends."""
        seal_box = Sealer.seal_box
        seal_members = Sealer.seal_members
        create_link = SiteLink.__init__

        def box(sealer: Sealer, kind: FrameKind, recipient: Any, body: bytes, **fields: Any) -> bytes:
            self._frames[kind][True, fields["subject"]] = body
            return seal_box(sealer, kind, recipient, body, **fields)

        def members(sealer: Sealer, kind: FrameKind, body: bytes, **fields: Any) -> bytes:
            self._frames[kind][False, fields["subject"]] = body
            return seal_members(sealer, kind, body, **fields)

        def link(link: SiteLink, *arguments: Any) -> None:
            create_link(link, *arguments)
            if link.our_name == SHIP:
                self._links.append(link)

        answer = PayloadServer._answer

        async def serve(server: PayloadServer, sender: Identity, query: ChunkQuery) -> ChunkPart:
            honestly = partial(answer, server, sender, query)
            return await (self._payloads.serve(honestly) if server._me.name == THIEF else honestly())

        register = InvariantChecker._register

        def register_honest(checker: InvariantChecker, instance: HasInvariants) -> None:
            if current.process is not None and not is_attackers(current.process.machine.name):
                register(checker, instance)

        def encoding(codec: VersionedCodec[Any], record: Any, level: int = 0) -> bytes:
            data = encode(codec, record)
            if current.process is None or codec.name.startswith(LOCAL_RECORDS) or id(record) in self._drawn:
                return data
            is_own = is_attackers(current.process.machine.name)
            self._records.learn(codec, record, data, is_own=is_own)
            is_changed = is_own and self._is_lying and self._dice.random() < LIES
            return self._records.changed_bytes(data) if is_changed else data

        with (
            patch.multiple(Sealer, seal_box=box, seal_members=members),
            patch.object(InvariantChecker, "_register", register_honest),
            patch.object(PayloadServer, "_answer", serve),
            patch.object(SiteLink, "__init__", link),
            patch.object(VersionedCodec, "encode", encoding),
            patch.object(Codec, "encode", encoding),
        ):
            yield

    async def app(self, node: mf.Node, stop: asyncio.Event) -> None:
        """What the node did before it was stolen."""
        if self._kind == "runner":
            node.pipe(OWN_INPUT).tumbling_window("2s", aggregate=mf.count()).into(
                LITRES.of(THIEF), name=THIEF
            )

            @node.pipeline(LINE, failover=True)
            def count(graph: mf.Graph) -> None:
                graph.pipe(OWN_INPUT).tumbling_window("2s", aggregate=mf.count()).into(OUTPUTS[LINE])

            await node.publish(OUTPUTS[SHARED_LINE], 1)

        node.bridge.share(CURVE.of(THIEF))
        while not stop.is_set():
            for route in (OWN_INPUT, LITRES.of(THIEF), LEVEL.of(THIEF), PULSE.of(THIEF)):
                with contextlib.suppress(MeshfoldError):
                    await node.publish(route, 1)
            await asyncio.sleep(3)

    async def attack(self, own: SimulatedMesh, victims: list[mf.Node], seconds: float) -> None:
        """Send each kind of message in each round.

        :param own: the mesh of the attacker's node
        """
        self._learn_names(victims)
        end_s = own.elapsed_s + seconds
        if self._floods and (node := own.node(THIEF)):
            await store_reports_as(node, LITRES.of(THIEF), flood_of_gaps(time.time_ns()))
        for number in range(ROUNDS):
            self._is_lying = number == ROUNDS - 1
            if (node := own.node(THIEF)) is None:
                # Its lies have ended its own process.
                if not own.is_running(THIEF):
                    own.launch(THIEF)
            else:
                steps: list[Awaitable[None]] = [
                    node._reply(self._payloads.publish(node)),
                    node._reply(self._store_frames(node)),
                ]
                if self._kind == "runner":
                    steps += (node._reply(self._act_as_task(node, consumer)) for consumer in OUTPUTS)
                if self._kind == "site":
                    steps.append(self._act_as_site(own))
                else:
                    steps += (
                        node._reply(send(node, victims)) for send in (self._send_calls, self._send_frames)
                    )
                with contextlib.suppress(MeshfoldError):
                    await all_of(steps)
            await own.advance(max(0, (end_s - own.elapsed_s) / (ROUNDS - number)))
        self._is_lying = False

    def _learn_names(self, victims: list[mf.Node]) -> None:
        add = self._records.add
        for name in (CENTRE, *METERS, *CONSUMERS, "main", "hub", "all", ""):
            add("", name)
        for name in (THIEF, LINE, SHARED_LINE) if self._kind == "runner" else (THIEF, LINE):
            add("", name, is_own=True)
        for owner in (*METERS, THIEF):
            for route in (LITRES, LEVEL, PULSE):
                add("", route.of(owner).address, is_own=owner == THIEF)
                add("", route.of(owner).addr.tag, is_own=owner == THIEF)
        for node in victims:
            add("", node.id)
            add("", node.bridge.graph.producer)
            add("", node.bridge.graph.incarnation)

    async def _try(self, name: str, step: Awaitable[object]) -> bool:
        """Return whether a step has succeeded. Its errors are the attacker's own."""
        self.sent[name] += 1
        with contextlib.suppress(MeshfoldError, TimeoutError):
            async with asyncio.timeout(2 * TIMEOUT_S):
                await step
            return True
        return False

    async def _send_calls(self, node: mf.Node, victims: list[mf.Node]) -> None:
        untried = [call for call in declared_calls() if call.changes_mesh and call.name not in self._accepted]
        calls = [*declared_calls(), *untried]
        self._dice.shuffle(calls)
        for first in range(0, len(calls), 32):
            await all_of(self._call(node, call, victims) for call in calls[first : first + 32])
        await self._rewind(node)
        accepted = list(self._accepted.values())
        weights = [self._records.size(call.request_codec) ** 2 for call in accepted]
        for _ in range(FURTHER_REQUESTS // 10 if accepted else 0):
            calls = self._dice.choices(accepted, weights, k=10)
            await all_of(self._call(node, call, victims) for call in calls)

    async def _rewind(self, node: mf.Node) -> None:
        """Rewind the attacker's own consumers, so that there is a rewind to lie about."""
        for name in (ConsumerName(LINE), ConsumerName(THIEF, THIEF)):
            command = SubmitCommand(name, self._dice.randbytes(8).hex(), "seek_backward")
            await self._try("rewind", node.admin.query(CONSUMER_COMMAND, command))
        if self._kind == "runner":
            await self._try("rewind", self._report_rewind(node))

    async def _report_rewind(self, node: mf.Node) -> None:
        """Report that a pending rewind is in progress, and lie about each further field in turn."""
        for real in (await node.admin.query(CONSUMER_LIST, ListTasks(LINE))).tasks[:1]:
            progress = structs.replace(real.progress, is_recomputing=True)
            variants = [data for _ in range(4) for data in self._records.variants(TASK_PROGRESS, progress)]
            requests = [RegisterTask(LINE, real.task, real.kind, 2**30, data) for data in variants]
            await all_of(self._try("task", node.admin.query(CONSUMER_REGISTER, it)) for it in requests)

    async def _call(self, node: mf.Node, call: Call[Any, Any], victims: list[mf.Node]) -> None:
        request = self._records.draw(call.request_codec)
        victim = self._dice.choice(victims) if call.answered_by == "node" else victims[0]

        async def ask() -> None:
            identity, as_voter = parts_of(victim).me.identity, call.answered_by != "node"
            await parts_of(node).requester.ask(identity, call, request, TIMEOUT_S, as_voter=as_voter)

        self._drawn[id(request)] = request
        if await self._try(call.name, ask()) and call.changes_mesh:
            self._accepted[call.name] = call
            self._records.learn(call.request_codec, request, encode(call.request_codec, request), is_own=True)
        self._drawn.pop(id(request), None)

    async def _send_frames(self, node: mf.Node, victims: list[mf.Node]) -> None:
        for kind in [*FrameKind] * 4:
            await self._try(kind.name, self._send_frame(node, kind, self._dice.choice(victims)))

    async def _send_frame(self, node: mf.Node, kind: FrameKind, victim: mf.Node) -> None:
        """Send a frame as the real ones of its kind are sent, or in any other way."""
        dice, parts = self._dice, parts_of(node)
        identity, subjects = parts_of(victim).me.identity, parts.connection.subjects
        route = dice.choice((PULSE, LITRES)).of(dice.choice((THIEF, THIEF, *METERS)))
        messages = [codec for name, codec in sorted(codecs().items()) if name.startswith("message.")]
        codec = dice.choice(messages)
        body = encode(codec, self._records.draw(codec))
        form = dice.choice(("box", "members", "events"))
        subject = dice.choice(
            (subjects.node("q", identity.tag), subjects.route(dice.choice("cw"), route.addr))
        )
        if (real := list(self._frames[kind].items())) and dice.random() < 0.75:
            own = [frame for frame in real if node.id in frame[0][1]]
            (is_box, subject), body = dice.choice(dice.choice((own or real, real)))
            form, body = "box" if is_box else "members", self._records.changed_bytes(body)
        stamps: dict[str, Any] = {"hlc": parts.me.clock.stamp(), "policy_epoch": parts.trust.policy_epoch}
        if form == "box":
            frame = parts.sealing.seal_message(kind, identity, body, subject)
        elif form == "members":
            frame = parts.sealing.sealer.seal_members(kind, body, subject=subject, **stamps)
            frame = introduce(parts.me.identity, frame) if dice.random() < 0.5 else frame
        else:
            batch, subject = self._events(route), subjects.route("d", route.addr)
            sections: dict[str, Any] = {name: getattr(batch, name) for name in Sections.__slots__}
            schema_id = self._schema_id(route)
            sealed = parts.sealing.sealer.events(
                route.addr, kind=kind, schema_id=schema_id, **sections, **stamps
            )
            frame = sealed.whole()
        await parts.connection.transport.publish(subject, frame)

    def _schema_id(self, route: mf.Route[int]) -> bytes:
        return route.schema.id if self._dice.random() < 0.8 else mf.Schema.str().id

    def _events(self, route: mf.Route[int]) -> Sections:
        """Return a batch with drawn times, keys, devices, origins and values."""
        dice, names = self._dice, self._records.known(str)
        own: mf.Route[Any] = mf.route("any/test/route", int if dice.random() < 0.8 else str)
        with mf.Graph() as graph, graph.links.tap(own) as tap:
            for _ in range(dice.randint(1, 3)):
                value = dice.choice((1, -(2**63), 2**63 - 1)) if own.schema.id == route.schema.id else "x"
                key, device = dice.choice((None, dice.choice(names) or None)), dice.choice((None, *METERS))
                graph.publish(own, value, time=drawn_time_ns(dice), key=key, device=device)
            batch = tap.drain()
        assert batch is not None
        meta = batch.meta
        if dice.random() < 0.5:
            origin: Any = dice.choice(("writer", "device", "key", "none"))
            meta = set_batch_origins(meta, origin, source=dice.randrange(3), bounded=dice.random() < 0.5)
        return Sections(1, batch.count, meta, batch.payload)

    async def _store_frames(self, node: mf.Node) -> None:
        """Store events, reports, and other records on the attacker's routes in the fleets."""
        dice, litres = self._dice, LITRES.of(THIEF)
        for kind in dice.sample(kinds_of_news(), len(kinds_of_news())):
            report = self._reports.draw([kind, *dice.sample(kinds_of_news(), dice.choice((0, 0, 2)))])
            batch = Sections(dice.choice((1, 1, 1, *REPORT_KINDS)), 0, report, b"")
            await self._try(kind, self._store(node, litres, batch, entry.PROGRESS_SCHEMA))
            route = dice.choice((litres, litres, LEVEL.of(THIEF)))
            await self._try(
                "stored events", self._store(node, route, self._events(route), self._schema_id(route))
            )
        for codec in (codec for name, codec in sorted(codecs().items()) if name.startswith("log.")):
            content = encode(codec, self._records.draw(codec))
            route = dice.choice((litres, LEVEL.of(THIEF)))
            if dice.random() < 0.5 or "snapshot" in codec.name:
                rows = len(getattr(codec.decode(content), "rows", ()))
                batch = Sections(1, 1, content, encode(codecs()["log.snapshot_payloads"], [b"1"] * rows))
                await self._try(codec.name, self._store(node, route, batch, entry.SNAPSHOT_SCHEMA))
            else:
                batch = Sections(dice.choice(REPORT_KINDS), 0, content, b"")
                await self._try(codec.name, self._store(node, route, batch, entry.PROGRESS_SCHEMA))

    async def _act_as_task(self, node: mf.Node, consumer: str) -> None:
        """Register a task of a consumer with failover, and store reports and events as its tasks."""
        dice, route = self._dice, OUTPUTS[consumer]

        async def register() -> None:
            for real in (await node.admin.query(CONSUMER_LIST, ListTasks(consumer))).tasks[:1]:
                progress, token = TASK_PROGRESS.encode(real.progress), dice.choice((1, 2**30))
                request = RegisterTask(consumer, dice.choice(TASKS), real.kind, token, progress)
                await node.admin.query(CONSUMER_REGISTER, request)

        await self._try("task", register())
        await self._try("task", node.admin.query(DURABLE_JOIN_GROUP, JoinGroup(route.address, consumer)))
        for kind in dice.sample(kinds_of_news(), len(kinds_of_news())):
            task = task_id(node, TaskName(consumer, dice.choice(TASKS))).with_incarnation(dice.randbytes(8))
            report = Sections(1, 0, self._reports.draw([kind]), b"")
            await self._try(kind, self._store(node, route, report, entry.PROGRESS_SCHEMA, task))
            if dice.random() < 0.25:
                await self._try("task", self._store(node, route, self._events(route), route.schema.id, task))

    async def _store(
        self,
        node: mf.Node,
        route: mf.Route[int],
        batch: Sections,
        schema_id: bytes,
        task: ProducerId | None = None,
    ) -> None:
        dice, log = self._dice, parts_of(node).store.routes.log
        tags = [tag for tag in self._records.known(bytes) if len(tag) == 8]
        producer_id = ProducerId(dice.choice(tags), dice.choice((*tags, dice.randbytes(8))))
        number = dice.choice((0, 1, 100, 2**62, 2**64 - 1))
        position = ProducerPosition(drawn_time_ns(dice), dice.choice(tags), number, dice.choice((0, number)))
        header = EntryHeader(
            dice.choice((0, 0, 0, number)),
            task or dice.choice((None, producer_id, producer_id._replace(group=dice.choice((b"", *tags))))),
            dice.choice((b"", b"", mf.Schema.str().description)),
            dice.choice((None, position)),
        )
        frames = log.sealer.seal(route, batch, await log.sealer.wait_for_stamp(route), header, schema_id)
        await log.entry_store.store_with_retries(route, frames, log.declarations.last(route)[1])

    async def _act_as_site(self, ship: SimulatedMesh) -> None:
        """Sign statements as its voter, and send calls and messages as its end of the link."""
        dice, link = self._dice, self._links[-1]
        if voter := ship.node("hub"):
            for codec, kind in VOTER_RECORDS * 3:
                content = encode(codec, self._records.draw(codec))
                await self._try(codec.name, voter._reply(self._state(voter, kind, content)))
        if (node := ship.node("link-1")) is None:
            return

        async def ask(call: Any) -> None:
            await node._reply(link.exchange.ask(call, self._records.draw(call.request_codec), TIMEOUT_S))

        async def send() -> None:
            for message in self._records.draw(MESSAGES):
                # No sender can encrypt a message that is larger than a packet.
                with contextlib.suppress(ValueError):
                    link.end._endpoint._connection.send(message, link.end._now())
            link.end.wake()

        calls = [call for call, _ in link.exchange._served.values()]
        await all_of(
            self._try(f"site {call.name}", ask(call)) for call in dice.sample(calls * 3, 3 * len(calls))
        )
        for _ in range(20 if self._is_lying else 0):
            await self._try(MESSAGES.name, node._reply(send()))

    async def _state(self, voter: mf.Node, kind: int, content: bytes) -> None:
        address = LITRES.of(THIEF).address
        monitor = services_of(voter).store._monitor(address)
        async with monitor.checked(address) as ledger:
            await monitor._statements._entries.store(ledger, address, kind, content)
