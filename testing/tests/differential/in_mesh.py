"""Runs a plan in a simulated mesh under closed rules, with nodes for its devices and its consumers."""

import asyncio
import re
import shutil
import time
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final

import meshfold as mf
from mesh.tests.support.lossy_readers import lossy_readers
from mesh.tests.support.small_checkpoints import small_checkpoints
from meshfold.actors import Effects
from meshfold.testing import Fault as Outage
from meshfold.testing import SimulatedMesh, SimulatedSource, simulate
from meshfold_connectors.gateway.plan import GatewayEnvironment
from meshfold_connectors.gateway.runner import Gateway
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.entry import pack, unpack
from meshfold_mesh.durable.reading.gap_detector import REFILL_NS
from meshfold_security import Header
from meshfold_testing.mesh import LINK_NODE
from testing.tests.differential.link_plan import RECOVERY_S, link_node, relay_name
from testing.tests.differential.linked_sites import link_sites
from testing.tests.differential.oracle import SECOND, Row
from testing.tests.differential.outcome import Outcome, ReportedGap
from testing.tests.differential.outputs import (
    BILLS,
    BILLS_COPY,
    PROMPT,
    REPLAY,
    Output,
    consumer_name,
    variant_name,
)
from testing.tests.differential.plan import (
    CLOSED,
    COPY,
    OFFICE,
    OFFLINE_MAX_S,
    PRICES,
    STEP_S,
    VICTIM,
    Consumer,
    Correction,
    Edit,
    Fault,
    Link,
    Plan,
    Reading,
    Rewind,
)
from testing.tests.differential.stages import (
    Check,
    bill,
    build,
    gateway_file,
    input_route,
    output_route,
    price_route,
)
from testing.tests.differential.versions import all_differences

#: The site of the devices and the first of several consumers, if the plan has a link.
FIELD: Final = "field"
AUDITOR: Final = "auditor"
#: The node whose sources carry all devices, in that layout.
GATEWAY: Final = "gateway"
GRACE: Final = "30d"
#: Seconds within which all results must be final after the last step. Reports can be three minutes apart.
FINAL_S: Final = 300
#: Seconds for which a result that is repeated can still appear.
REPEAT_S: Final = 3
#: Seconds in which a correction crosses the links, if they are connected.
CROSSING_S: Final = 20
#: The command in the advice for a consumer that cannot repair its results, and the name of that consumer.
_REWIND: Final = re.compile(r"`meshfold (consumer rewind ([^\s`]+)[^`]*)`")


def run_in_mesh(plan: Plan) -> Outcome:
    async def scenario(mesh: SimulatedMesh) -> Outcome:
        run = _Run(plan, mesh)
        with lossy_readers(run.without_hidden):
            return await run.run()

    with small_checkpoints(plan.seed):
        return simulate(scenario, seed=plan.seed, rules=_rules(plan), grace=GRACE)


def _rules(plan: Plan) -> str:
    offline_max = f'roles.device.offline_max = "{OFFLINE_MAX_S}s"' if plan.loss == "long outage" else ""
    erases = any(isinstance(step, Correction) and step.is_erasure for step in plan.body)
    eraser = 'roles.eraser.corrects = ["*/meter/*"]\nnodes.eraser = ["operator"]' * erases
    return f"""
        roles.device.publishes = ["shared/meter/>"]
        {offline_max}
        {eraser}
        roles.worker.reads = ["*/meter/*", "*/meter/*@*", "shared/results/*", "shared/results/*@*"]
        roles.worker.reads_since = 2020-01-01
        roles.worker.publishes = ["shared/results/*"]
        roles.worker.runs = ["*"]
        nodes.device = ["truck-*", "{GATEWAY}"]
        nodes.worker = ["worker-*", "{AUDITOR}", "{OFFICE}", "{PROMPT}", "{REPLAY}", "{CLOSED}"]
    """


async def _gaps(node: mf.Node, name: str) -> list[ReportedGap]:
    """Return the gaps that the history of an output shows."""
    history = await node.history(output_route(name))
    return [ReportedGap(gap.reason, gap.device, gap.key, gap.since, gap.until) for gap in history.gaps]


def _seen_from(reader: SimulatedMesh, route: mf.Route[float], home: SimulatedMesh) -> mf.Route[float]:
    return route if reader is home else route.at_site(home.name)


class _Run:
    def __init__(self, plan: Plan, mesh: SimulatedMesh) -> None:
        self._plan = plan
        self._mesh = mesh
        self._field = mesh
        #: the site of the copy, if the plan has one
        self._far = mesh
        self._outcome = Outcome(plan)
        self._outages: dict[str, Outage] = {}
        #: the site and the nodes of each device and each worker
        self._nodes: dict[str, tuple[SimulatedMesh, list[str]]] = {}
        self._kills = 0
        self._has_erased = False
        self._check = Check()
        #: by the `id` of a reading
        self._events: dict[int, mf.Event[float]] = {}
        self._is_deployed = False
        self._sources = {side: SimulatedSource() for side in plan.sides}
        #: the readings of the devices that cannot reach their source, each with what happens to it
        self._buffers: dict[str, list[tuple[Reading, str]]] = {}
        #: what happens to the next reading, and the signer, run and number of each lost one
        self._loss = ""
        self._hidden: set[tuple[bytes, bytes, int]] = set()
        self._versions = [plan.first_version(number) for number in range(len(plan.consumers))]

    async def run(self) -> Outcome:
        plan = self._plan
        await self._start()
        for step in plan.steps:
            await self._wait_until(step.at_s)
            if isinstance(step, Rewind):
                await self._rewind(step)
            elif isinstance(step, Correction):
                await self._correct(step)
            else:
                await (self._publish(step) if isinstance(step, Reading) else self._inject(step))
        if plan.link:
            await self._wait_until(plan.link.recovered_s)
        if plan.link or plan.driver == "link":
            await self._finish_rewinds(RECOVERY_S if plan.driver == "link" else CROSSING_S)
        if plan.loss == "lose":
            # The wait for a refill ends with the writer's next report, which a jump of days would put off.
            await self._wait_until(min(plan.close_s, plan.steps[-1].at_s + 2 * REFILL_NS // SECOND))
        await self._wait_until(plan.close_s)
        await self._finish_rewinds(0)
        sites = {consumer_name(number): self._site_of(number) for number in range(len(plan.consumers))}
        sites |= {COPY: self._far, BILLS: self._field, BILLS_COPY: self._far} if plan.link else {}
        if plan.closed_s is not None:
            sites[CLOSED] = self._mesh
        if edit := plan.edit:
            sites |= dict.fromkeys(map(variant_name, range(len(edit.variants))), self._site_of(edit.consumer))
        else:
            replay = partial(self._consume, REPLAY, self._input(0, self._mesh), self._mesh)
            await self._mesh.start((REPLAY, replay))
            sites |= {PROMPT: self._mesh, REPLAY: self._mesh}
        await self._collect(sites)
        for site in dict.fromkeys((self._mesh, self._field, self._far)):
            status = await site.status()
            findings = [*status.problems, *status.warnings]
            for row in (await site.command("consumer ls --json")).json["consumers"]:
                # Its output has the same name.
                own = [line for line in findings if re.search(rf"(?<!/){row['name']}\b", line)]
                # An event that misses only some of its windows is a gap, but is not counted as dropped.
                if own and (row["counters"].get("late") or any("as late" in line for line in own)):
                    self._outcome.late.add(row["name"])
                # A redriven event whose window has closed remains a dead letter unless a repair counts it.
                may_stay = plan.is_redriven and not Output(plan, row["name"]).is_repaired
                lost = {"dead": 0 if may_stay else row["dead"], "missed": row["missed"]}
                if any(lost.values()) and (not plan.loss or plan.is_redriven):
                    self._outcome.problems.append(f"{row['name']}: {lost}")
        return self._outcome

    async def _deploy(self, edit: Edit) -> None:
        site, names = self._nodes[f"worker-{edit.consumer}"]
        if edit.replaces_after:
            # A node can only join while it is connected.
            await self._reconnect(f"worker-{edit.consumer}")
        for name in names:
            await site.stop(name) if edit.replaces_after == "stop" else site.kill(name)
        self._versions[edit.consumer] = self._plan.consumers[edit.consumer]
        self._is_deployed = True
        self._outcome.deployed_ns = time.time_ns()
        for name in names:
            await site.replace(name) if edit.replaces_after else site.launch(name)

    async def _rewind(self, rewind: Rewind) -> None:
        self._versions[rewind.consumer] = self._plan.consumers[rewind.consumer]
        to = "first" if rewind.since_s is None else self._iso(rewind.since_s)
        workers = {consumer_name(rewind.consumer): f"worker-{rewind.consumer}"}
        if self._plan.link and rewind.consumer == len(self._versions) - 1:
            workers[COPY] = COPY
        for consumer, worker in workers.items():
            site, names = self._nodes[worker]
            for name in names:
                site.kill(name)
            for name in names:
                site.launch(name)
            await site.command(f"consumer rewind {consumer} --since {to} --yes")

    async def _finish_rewinds(self, crossing_s: int) -> None:
        """Wait for the rewinds of each site, in the direction of the links.

        :param crossing_s: how long the corrections may take to reach the next site
        """
        for site in dict.fromkeys([self._field, self._mesh, self._far]) if self._plan.rewinds else ():
            await self._wait_for_rewinds(site, 0 if site is self._field else crossing_s)

    async def _wait_for_rewinds(self, site: SimulatedMesh, quiet_s: int) -> None:
        """Also run the rewinds that `status` names for the consumers downstream that no repair corrects."""
        active_s = site.elapsed_s
        deadline_s = active_s + quiet_s + FINAL_S
        first = min(rewind.consumer for rewind in self._plan.rewinds)
        downstream = [*map(consumer_name, range(first + 1, len(self._plan.consumers))), COPY]
        followed: set[str] = set()
        while site.elapsed_s < deadline_s:
            await site.advance(max(REPEAT_S, quiet_s / 4))
            rows = (await site.command("consumer ls --json")).json["consumers"]
            if any(
                row["pending"] or row["rewinding"] or row["counters"].get("repairs_pending") for row in rows
            ):
                active_s = site.elapsed_s
                continue
            advised = _REWIND.findall(" ".join((await site.status()).warnings))
            advised = [own for own in advised if own[1] in downstream and own[0] not in followed]
            if advised:
                command, _ = min(advised, key=lambda own: downstream.index(own[1]))
                await site.command(f"{command} --yes")
                followed.add(command)
                active_s = site.elapsed_s
            elif site.elapsed_s >= active_s + quiet_s:
                return
        self._outcome.problems.append(f"a rewind has not ended at {site.name}")

    def _site_of(self, number: int) -> SimulatedMesh:
        return self._field if number == 0 and len(self._plan.consumers) > 1 else self._mesh

    def _input(self, side: int, reader: SimulatedMesh) -> mf.Route[float]:
        return _seen_from(reader, input_route(self._plan, side), self._field)

    def _source(self, number: int, reader: SimulatedMesh) -> mf.Route[float]:
        """Return the first input of a consumer."""
        if not number:
            return self._input(0, reader)
        return _seen_from(reader, output_route(consumer_name(number - 1)), self._site_of(number - 1))

    async def _start(self) -> None:
        plan = self._plan
        if plan.driver == "link":
            self._field = await self._mesh.add_site(FIELD, rules=_rules(plan), grace=GRACE)
            back = ["*/meter/*", "shared/results/*"]
            await self._mesh.link(self._field, back=back, options='offline_max = "8d"')
        if plan.loss == "dead letter":
            self._mesh.allow_failures("out of range")
        has_source = plan.layout == "source"
        self._nodes = {device: (self._field, [GATEWAY if has_source else device]) for device in plan.clocks}
        await (
            self._field.start((GATEWAY, self._read_sources))
            if has_source
            else self._field.start(*plan.clocks)
        )
        for side in plan.declared_sides(VICTIM):
            victim = await self._field.until(lambda: self._field.node(VICTIM))
            await victim.bridge.share(input_route(plan, side, VICTIM)).ready()
        for number, consumer in enumerate(plan.consumers):
            site = self._site_of(number)
            source = self._source(number, site)
            names = [f"worker-{number}{letter}" for letter in ("ab" if consumer.failover else "a")]
            self._nodes[f"worker-{number}"] = (site, names)
            for name in names:
                await site.start((name, partial(self._consume, number, source, site)))
        if not plan.edit:
            await self._mesh.start(
                (PROMPT, partial(self._consume, PROMPT, self._input(0, self._mesh), self._mesh))
            )
        if plan.closed_s is not None:
            await self._mesh.start(
                (CLOSED, partial(self._consume, CLOSED, self._input(0, self._mesh), self._mesh))
            )
        if plan.link:
            await self._start_copy(plan.link)
        assert time.time_ns() < plan.start_ns

    async def _start_copy(self, link: Link) -> None:
        plan = self._plan
        last = len(plan.consumers) - 1
        sites = [self._mesh]
        for name in link.sites[1:]:
            sites.append(await self._mesh.add_site(name, rules=_rules(plan), grace=GRACE))
            self._nodes[relay_name(name)] = (self._mesh, [relay_name(name)])
        self._nodes |= {link_node(site.name): (site, [LINK_NODE]) for site in sites}
        self._far = far = sites[-1]
        events = [("*/meter/fuel", self._field)]
        events += [(f"shared/results/{consumer_name(last - 1)}", self._site_of(last - 1))] if last else []
        tables = [(f"*/meter/{stream}", self._field) for stream in ("doors", "tariffs", "prices")]
        await link_sites(sites, link, _rules(plan), {"events": events, "tables": tables})

        async def original(node: mf.Node, stop: asyncio.Event) -> None:
            bill(node, BILLS, self._input(0, self._field), price_route())

        async def copy(node: mf.Node, stop: asyncio.Event) -> None:
            if node.name == names[0]:
                bill(node, BILLS_COPY, self._input(0, far), price_route().at_site(self._field.name))
            await self._consume(COPY, self._source(last, far), far, node, stop)

        names = [f"worker-{COPY}-{letter}" for letter in ("ab" if plan.consumers[last].failover else "a")]
        self._nodes[COPY] = (far, names)
        # On the node that publishes the prices, it would read them before the store has given them an order.
        await self._field.start(OFFICE, ("worker-bills", original))
        for name in names:
            await far.start((name, copy))

    async def _read_sources(self, node: mf.Node, stop: asyncio.Event) -> None:
        for side, source in self._sources.items():
            node.source(
                f"side-{side}", source.connector(replays=True), into=input_route(self._plan, side, VICTIM)
            )

    async def _consume(
        self,
        number: int | str,
        source: mf.Route[float],
        site: SimulatedMesh,
        node: mf.Node,
        stop: asyncio.Event,
    ) -> None:
        """:param number: that of a consumer, `COPY`, or the name of a consumer that has all stages"""
        name = number if isinstance(number, str) else consumer_name(number)
        consumer = Consumer(self._plan.stages) if isinstance(number, str) else self._versions[number]
        consumer = self._versions[-1] if number == COPY else consumer

        async def record(event: mf.Event[float]) -> None:
            self._outcome.record_result(event, time.time_ns())

        async def forward(event: mf.Event[float]) -> None:
            await node.publish(
                output_route(name), event.value, device=event.device, key=event.key, time=event.time
            )

        if name == PROMPT:
            node.on(output_route(name), name="timing")(record)
        if consumer.is_handler:
            node.on(source, name=name)(forward)
            return
        if self._plan.driver == "gateway":
            file = site.root_key.with_name(f"{name}.toml")
            file.write_text(gateway_file(name, consumer.stages, source, output_route(name)))
            await Gateway(file, GatewayEnvironment(Effects(), {})).run(node, stop)
            return
        options: dict[str, Any] = {"failover": consumer.failover}
        if consumer.partitions:
            further = [self._input(side, site) for side in consumer.further_sides]
            options = {
                "partitions": consumer.partitions,
                "key_by": dict.fromkeys((source, *further)) if further else None,
            }
        further = self._input(1, site), self._input(2, site)
        pipe = build(node.pipe(source), consumer.stages, *further, self._check.value)
        pipe.into(output_route(name), name=name, **options)
        edit = self._plan.edit
        for place, variant in enumerate(edit.variants if edit and edit.consumer == number else ()):
            stages = variant.stages if self._is_deployed else variant.old_stages
            pipe = build(node.pipe(self._input(0, site)), stages, *further, self._check.value)
            pipe.into(output_route(variant_name(place)), name=variant_name(place), failover=consumer.failover)

    async def _wait_until(self, at_s: int) -> None:
        while (left_s := (self._plan.time_ns(at_s) - time.time_ns()) / SECOND) > 1e-3:
            is_watched = round(at_s - left_s) in self._plan.watched or left_s < 2
            await (self._mesh.advance(min(1, left_s)) if is_watched else self._mesh.skip(left_s))

    async def _publish(self, reading: Reading) -> None:
        plan = self._plan
        time_ns = None if reading.time_s is None else plan.time_ns(reading.time_s)
        if reading.side == PRICES:
            office = await self._mesh.until(lambda: self._field.node(OFFICE))
            await office.publish(price_route(), float(reading.value), time=time_ns)
            return
        loss, self._loss = self._loss, ""
        if plan.layout != "source":
            node = await self._mesh.until(lambda: self._field.node(reading.device))
            route = input_route(plan, plan.route_side(reading), reading.device)
            if loss:
                graph = node.bridge.graph
                self._hidden.add((bytes.fromhex(node.id), graph.incarnation, graph.flow.published(route) + 1))
            event = await node.publish(route, float(reading.value), key=reading.key, time=time_ns)
            self._outcome.record(reading, event.time)
            self._events[id(reading)] = event
        elif reading.device in self._buffers:
            self._buffers[reading.device].append((reading, loss))
        else:
            self._sources[reading.side].send(
                "no number" if loss else float(reading.value), key=reading.key, time=time_ns
            )
            self._outcome.record(reading, time_ns or 0)

    async def _correct(self, correction: Correction) -> None:
        event = self._events[id(correction.reading)]
        node = await self._mesh.until(lambda: self._field.node(correction.reading.device))
        if correction.is_erasure:
            await self._erase(correction.reading)
        elif correction.value is None:
            await node.withdraw(event.route, event)
        else:
            await node.replace(event.route, event, float(correction.value))
        self._outcome.correct(correction, event.time)

    async def _erase(self, reading: Reading) -> None:
        """Erase the key of a reading, unless that has happened."""
        if not self._has_erased:
            self._has_erased = True
            device = f"--device {reading.device}" * (self._plan.layout == "fleet")
            key = f"--key {reading.key}" * (reading.key is not None)
            await self._mesh.command(f"route erase '{input_route(self._plan, 0).text}' {device} {key} --yes")

    def _iso(self, at_s: int) -> str:
        return datetime.fromtimestamp(self._plan.time_ns(at_s) // SECOND, UTC).isoformat()

    async def _close(self) -> None:
        await self._mesh.command(f"consumer close {CLOSED} --until {self._iso(self._plan.closed_s or 0)}")
        node = await self._mesh.until(lambda: self._mesh.node(CLOSED))
        history = await node.history(output_route(CLOSED))
        self._outcome.when_closed = [event for event in history if not event.provisional]

    async def _list_differences(self) -> None:
        def row(own: dict[str, Any], side: str) -> Row | None:
            return Row(own["device"], own["key"], own["time_ns"], own[side]) if own[f"is_{side}"] else None

        listed = (await self._mesh.command(f"consumer differences {CLOSED} --json")).json["differences"]
        self._outcome.listed = [(row(own, "stored"), row(own, "recomputed")) for own in listed]

    async def _redrive(self) -> None:
        self._check.is_fixed = True
        # The command reaches a consumer that has recovered from its outage.
        await self._mesh.advance(RECOVERY_S)
        sites = {consumer_name(0): self._site_of(0), PROMPT: self._mesh}
        sites |= {COPY: self._far} if self._plan.link and len(self._plan.consumers) == 1 else {}
        for name, site in sites.items():
            rows = (await site.command("consumer ls --json")).json["consumers"]
            if any(row["dead"] for row in rows if row["name"] == name):
                await site.command(f"consumer redrive {name}")

    async def _inject(self, fault: Fault) -> None:
        site, names = self._nodes.get(fault.who, (self._mesh, ["relay"]))
        if fault.what == "disconnect" and names == [GATEWAY]:
            self._buffers[fault.who] = []
        elif fault.what == "disconnect":
            self._outages[fault.who] = site.disconnect(*names)
        elif fault.what == "reconnect":
            await self._reconnect(fault.who)
        elif fault.what == "kill":
            self._kills += 1
            name = names[self._kills % len(names)]
            site.kill(name)
            site.launch(name)
        elif fault.what == "deploy" and self._plan.edit:
            await self._deploy(self._plan.edit)
        elif fault.what == "close":
            await self._close()
        elif fault.what == "redrive":
            await self._redrive()
        elif fault.what == "refill":
            self._field.wipe_broker()
        else:
            await self._cause_loss(fault.what, site, fault.who)

    async def _reconnect(self, who: str) -> None:
        if who in self._outages:
            self._outages.pop(who).end()
        for reading, loss in self._buffers.pop(who, ()):
            self._loss = loss
            await self._publish(reading)

    async def _cause_loss(self, what: str, site: SimulatedMesh, name: str) -> None:
        if what in ("lose", "reject"):
            self._loss = what
        elif what == "step clock":
            site.set_clock(name, -STEP_S)
        elif what == "retire":
            site.kill(name)
            await site.command(f"node retire {name}")
        elif what == "replace":
            site.kill(name)
            await self._reconnect(name)
            await site.replace(name)
        elif what in ("image", "restore"):
            site.kill(name)
            folders = [site.folder(name), site.root_key.with_name("image")]
            source, target = folders if what == "image" else reversed(folders)
            shutil.rmtree(target, ignore_errors=True)
            shutil.copytree(source, target)
            site.launch(name)

    def without_hidden(self, entry: StreamMessage) -> StreamMessage | None:
        """Return an entry without the frames that have a lost event. Nobody refills them."""

        def is_kept(frame: bytes) -> bool:
            header = Header.parse(frame)
            run = header.sender_tag, header.incarnation
            return all((*run, header.first_seq + more) not in self._hidden for more in range(header.n_events))

        if not (self._hidden and entry.data and ".meter.fuel." in entry.subject):
            return entry
        frames = list(filter(is_kept, unpack(entry.data)))
        return entry._replace(data=pack(frames)) if frames else None

    async def _collect(self, sites: dict[str, SimulatedMesh]) -> None:
        """Read each output from its start, until it has all results or they are overdue."""
        outcome = self._outcome

        async def auditor(site: SimulatedMesh, node: mf.Node, stop: asyncio.Event) -> None:
            for name in (name for name in sites if sites[name] is site):
                self._read_into(node, name, outcome.stored.setdefault(name, []))

        for site in dict.fromkeys(sites.values()):
            await site.start((AUDITOR, partial(auditor, site)))
        deadline_s = self._mesh.elapsed_s + FINAL_S
        while self._mesh.elapsed_s < deadline_s:
            await self._mesh.advance(10)
            for name, site in sites.items():
                outcome.gaps[name] = await _gaps(await site.until(partial(site.node, AUDITOR)), name)
            if CLOSED in sites:
                await self._list_differences()
            if not all_differences(outcome):
                break
        await self._mesh.advance(REPEAT_S)

    def _read_into(self, node: mf.Node, name: str, events: list[mf.Event[Any]]) -> None:
        @node.on(output_route(name), name=f"audit-{name}", provisional=True, corrections=True)
        async def keep(event: mf.Event[float]) -> None:
            events.append(event)
