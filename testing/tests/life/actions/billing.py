"""A fleet of meters is billed despite some incidents, and the operator follows the advice of `status`."""

import asyncio
import re
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import Any, Final

import meshfold as mf
from meshfold_mesh.live.base import Level
from testing.tests.life.advice import PAUSE_S
from testing.tests.life.model.advice import FLEET
from testing.tests.life.model.history import Billing, Finding, Loss, Metered, Row, RowId, Rows, Table
from testing.tests.life.model.violation import CLEAR_S
from testing.tests.life.plant import OFFICE, Plant
from testing.tests.life.world import OWN_ERROR

#: Each meter records once in each period.
PERIOD_NS: Final = 2 * 10**9
METERS: Final = ("meter-1", "meter-2", "meter-3")
CENTRE: Final = "centre"
#: The consumers: an optional one without a state, the sums of each meter, those of all, and their roll-up.
CHECK, BILLS, TOTALS, ROLLUP = "check", "bills", "fleet-totals", "rollup"
ROUTES: Final = {
    name: mf.route(f"billing/energy/{name}", int, retention="forever") for name in (BILLS, TOTALS, ROLLUP)
}
PRICES: Final = mf.route("billing/energy/prices", int, retention="forever")
#: Incidents begin in one of the first steps, and end within the others.
FIRST_STEPS: Final = 3
STEPS: Final = 7
#: Results wait for a silent meter for eight days.
OUTAGE: Final = "9d"
#: A short retention, and a longer time.
BRIEF: Final = "150m"
EXPIRY: Final = "4h"
#: A larger reading fails until the program is fixed.
READING_MAX: Final = 99

_Step = Callable[[], Awaitable[object]]


class _Fleet:
    """The meters, the centre that bills them, and what is to happen to them."""

    def __init__(self, plant: Plant, dice: Random) -> None:
        self._plant = plant
        self._mesh = plant.mesh
        self._dice = dice
        kinds = (
            *(self._backfill, self._outage, self._retirement, self._expiry),
            *(self._dead_letter, self._late_price, self._new_centre, self._wipe),
        )
        incidents = dice.sample(kinds, dice.randint(1, 3))
        self._is_brief = self._expiry in incidents or dice.random() < 0.15
        self._may_lose_stored = self._is_brief or self._wipe in incidents
        self._has_prices = self._late_price in incidents or dice.random() < 0.2
        self._has_times = self._backfill in incidents or dice.random() < 0.4
        self._may_replay = self._new_centre not in incidents
        self._has_check = dice.random() < 0.4
        self._totals_input = dice.choice(("readings", BILLS))
        self._placement: dict[str, Any] = dice.choice(({}, {}, {"failover": True}, {"partitions": 2}))
        self._loses_checkpoints = self._new_centre in incidents and not self._placement
        retention = BRIEF if self._is_brief else "30d"
        self._kwh = mf.route("{meter}/power/kwh", int, retention=retention)
        self._checked = mf.route("billing/energy/checked", int, retention=retention)
        self._is_fixed = False
        self._wiped_ns = 0
        #: the meters that record, and those of them that are cut off
        self._recording = list(METERS)
        self._offline: set[str] = set()
        #: the meters that no incident has taken. One stays, so that time goes on
        self._spare = dice.sample(METERS, 2)
        self._steps: dict[int, list[_Step]] = defaultdict(list)

        width_ns = dice.choice((1, 2)) * PERIOD_NS
        first = (CHECK,) * self._has_check
        before_totals = (*first, BILLS) if self._totals_input == BILLS else first
        tables = {
            BILLS: Table(width_ns, first, is_by_meter=True),
            TOTALS: Table(width_ns, before_totals),
            ROLLUP: Table(2 * width_ns, (*before_totals, TOTALS)),
        }
        self._billing = plant.history.billing = Billing((*first, *tables), tables, may_lose=self._is_brief)
        self._suspects: list[str | None] = []
        for incident in incidents:
            incident(step := dice.randrange(FIRST_STEPS))
            self._mesh.record(f"incident {incident.__name__[1:]} in step {step}")
        if self._is_brief and self._expiry not in incidents:
            self._steps[dice.randrange(STEPS)].append(partial(self._mesh.skip, EXPIRY))
        # A gap of an incident that concerns all meters may name any, or none.
        if None not in self._suspects:
            self._billing.suspects = {name for name in self._suspects if name}
            # A skip ends the leases, and the events after the checkpoint of a partition may have expired.
            self._billing.suspects |= {""} if self._is_brief and self._placement else set()
            # Behind `key_by`, only the route or the producer of a late event shows its device.
            has_late = self._backfill in incidents or self._dead_letter in incidents
            if has_late and self._has_check and self._totals_input != BILLS:
                self._billing.suspects.add("")
        self._mesh.record(
            f"fleet: retention {retention}, prices {self._has_prices}, times {self._has_times},"
            f" check {self._has_check}, totals of {self._totals_input},"
            f" {width_ns // PERIOD_NS} periods, {self._placement}"
        )

    # The program

    def _check(self, value: int) -> int:
        if value > READING_MAX and not self._is_fixed:
            raise ValueError(OWN_ERROR)
        return value

    async def _centre(self, node: mf.Node, stop: asyncio.Event) -> None:
        def readings() -> Any:
            pipe = node.pipe(self._checked) if self._has_check else node.pipe(self._kwh).map(self._check)
            return pipe.lookup_join(PRICES, mf.value[0] * mf.value[1]) if self._has_prices else pipe

        def sums(pipe: Any, name: str, options: dict[str, Any]) -> None:
            width_s = self._billing.tables[name].width_ns // 10**9
            pipe.tumbling_window(f"{width_s}s", aggregate=mf.sum_()).into(ROUTES[name], name=name, **options)

        failover: dict[str, Any] = {"failover": bool(self._placement)}
        placement = dict(self._placement)
        if self._has_prices and "partitions" in placement:
            placement["key_by"] = {self._checked if self._has_check else self._kwh: mf.device}
        if self._has_check:
            node.pipe(self._kwh).map(self._check).into(self._checked, name=CHECK, **self._placement)
        sums(readings(), BILLS, placement)
        source = node.pipe(ROUTES[BILLS]) if self._totals_input == BILLS else readings()
        sums(source.key_by(lambda _: FLEET), TOTALS, failover)
        sums(node.pipe(ROUTES[TOTALS]), ROLLUP, failover)

    async def _meter(self, node: mf.Node, stop: asyncio.Event) -> None:
        node.bridge.share(self._kwh.of(node.name))

    async def _apply_rules(self) -> None:
        past = "reads_since = 2020-01-01"
        roles = f"""
[roles.meter]
publishes = ["{{self}}/power/kwh"]
offline_max = "2d"

[roles.clerk]
reads = ["billing/>"]
publishes = ["{PRICES.text}"]

[roles.centre]
runs = {list(self._billing.consumers)}
reads = ["*/power/kwh", "billing/>"]
publishes = ["billing/>"]
{past * self._may_replay}
"""
        nodes = f'meter = ["meter-*"]\nclerk = ["{OFFICE}"]\ncentre = ["{CENTRE}"]'
        await self._mesh.apply(self._plant.rules(roles=roles, nodes=nodes))

    def _node(self, name: str) -> mf.Node:
        node = self._mesh.node(name)
        assert node is not None, f"{name} does not run"
        return node

    async def _record(
        self, meter: str, value: int | None = None, time_ns: int | None = None, until: Level = "local"
    ) -> None:
        reading = Metered(meter, time_ns or time.time_ns(), value or self._dice.randint(1, READING_MAX))
        self._billing.readings.append(reading)
        own_ns = reading.time_ns if self._has_times else None
        await self._node(meter).publish(
            self._kwh.of(meter), reading.value, key=meter, time=own_ns, until=until
        )

    async def _set_price(self, meter: str, time_ns: int) -> None:
        self._billing.prices.append(price := Metered(meter, time_ns, 2 + len(self._billing.prices)))
        await self._node(OFFICE).publish(PRICES, price.value, key=meter, time=time_ns, until="broker")

    # Incidents. Each adds what happens after the readings of some steps.

    def _take_meter(self, *, for_good: bool = False) -> str:
        meter = self._spare.pop() if for_good else self._dice.choice(METERS)
        self._suspects.append(meter)
        return meter

    def _backfill(self, step: int) -> None:
        meter = self._take_meter()

        async def upload() -> None:
            for _ in range(self._dice.randint(1, 3) * (meter in self._recording)):
                await self._record(meter, time_ns=self._dice.choice(self._billing.readings).time_ns + 1)

        self._steps[step + self._dice.randint(2, 4)].append(upload)

    def _outage(self, step: int) -> None:
        meter = self._take_meter(for_good=True)
        returns = self._dice.random() < 0.6
        self._billing.may_lose |= not returns

        async def begin() -> None:
            fault = self._mesh.disconnect(meter)
            self._offline.add(meter)

            async def end() -> None:
                fault.end()
                self._offline.remove(meter)
                await self._record(meter, until="broker")

            self._steps[step + 3].append(end if returns else partial(self._kill, meter))

        self._steps[step].append(begin)
        self._steps[step + 1].append(partial(self._mesh.skip, OUTAGE))

    async def _kill(self, meter: str) -> None:
        self._mesh.kill(meter)
        self._recording.remove(meter)
        if self._may_lose_stored:
            self._billing.vanished.add(meter)

    def _retirement(self, step: int) -> None:
        meter = self._take_meter(for_good=True)
        self._billing.may_lose = True

        async def destroy() -> None:
            with self._mesh.disconnect(meter):
                if self._dice.random() < 0.7:
                    await self._record(meter)
                await self._kill(meter)

        self._steps[step].append(destroy)
        self._steps[step + self._dice.randint(0, 3)].append(
            partial(self._mesh.command, f"node retire {meter}")
        )

    def _expiry(self, step: int) -> None:
        self._suspects.append(None)
        self._steps[step].append(partial(self._mesh.stop, CENTRE))
        self._steps[step + 2].append(partial(self._mesh.skip, EXPIRY))
        self._steps[step + 4].append(self._start_centre)

    async def _start_centre(self) -> None:
        if not self._mesh.is_running(CENTRE):
            await self._mesh.start(CENTRE)

    def _dead_letter(self, step: int) -> None:
        meter = self._take_meter()
        verb = self._dice.choice(("redrive", "redrive", "discard", None))
        self._billing.may_lose |= verb == "discard"

        async def fail() -> None:
            if meter in self._recording:
                await self._record(meter, 5 * READING_MAX)
                await self._mesh.advance(1)

        async def resolve() -> None:
            self._is_fixed = True
            for consumer in (CHECK,) if self._has_check else (BILLS, TOTALS):
                # It may not be running, or have none.
                await self._mesh.command(
                    f"consumer {verb} {consumer}{' --yes' * (verb == 'discard')}", check=False
                )

        self._steps[step].append(fail)
        if verb is not None:
            self._steps[step + self._dice.choice((0, 3))].append(resolve)

    def _late_price(self, step: int) -> None:
        meter = self._take_meter()
        self._suspects.append(OFFICE)

        async def correct() -> None:
            time_ns = self._dice.choice([own.time_ns for own in self._billing.readings if own.meter == meter])
            await self._set_price(meter, time_ns - time_ns % PERIOD_NS)

        self._steps[step + self._dice.randint(0, 3)].append(correct)

    def _new_centre(self, step: int) -> None:
        self._suspects.append(None)
        # Without failover, the retirement is a gap in the outputs, and the new node may repeat some.
        self._billing.may_lose |= self._loses_checkpoints
        self._steps[step + 1].append(partial(self._mesh.replace, CENTRE))

    def _wipe(self, step: int) -> None:
        # That happens if the node with the other copy of a checkpoint was replaced.
        if not self._may_replay:
            self._mesh.allow_failures("and no node has them")
            # Its outbox had the only other copy of the results, too.
            self._billing.may_lose = True
        self._suspects.append(None)

        async def wipe() -> None:
            self._plant.history.store_damaged_at.append(self._mesh.elapsed_s)
            self._wiped_ns = time.time_ns()
            self._mesh.wipe_broker()
            await self._mesh.advance(self._dice.choice((0, 10)))

        self._steps[step + 1].append(wipe)

    # The operator

    async def _prepare(self, finding: Finding) -> None:
        self._is_fixed |= "fix the error" in finding.fix
        if finding.is_of_store and (meter := finding.subject.partition("/")[0]) in METERS:
            self._billing.lost_input += [Loss(name, meter, 0, self._wiped_ns) for name in ROUTES]
        if "`reads_since`" in finding.fix:
            await self._permit_replays()

    async def _permit_replays(self) -> None:
        if not self._may_replay:
            self._may_replay = True
            await self._apply_rules()

    async def _rows(self) -> Rows:
        rows: Rows = {}
        for name, route in ROUTES.items():
            for event in await self._node(OFFICE).history(route):
                row_id = RowId(name, event.key or "", event.time + 1 - self._billing.tables[name].width_ns)
                if not event.provisional:
                    # Whoever sums up a table gets both of two rows.
                    other = rows.get(row_id, Row(0, is_marked=False))
                    is_marked = other.is_marked or "STATE_PARTIAL" in event.taints
                    rows[row_id] = Row(other.value + event.value, is_marked)
        return rows

    async def _unread(self) -> list[Loss]:
        """Return the times whose input had expired when a new centre started."""
        return [
            Loss(name, gap.device or "", gap.since or 0, gap.until)
            for name, route in ROUTES.items()
            for gap in (await self._node(OFFICE).history(route)).gaps
            if gap.reason == "before_start"
        ]

    async def _record_all(self, width_ns: int = PERIOD_NS) -> None:
        """Have each meter record shortly after the start of the next window."""
        await self._mesh.advance((width_ns - time.time_ns() % width_ns + PERIOD_NS // 4) / 1e9)
        # A writer that has never stored an event leaves no gap, so nothing could explain its loss.
        until: Level = "local" if self._billing.readings else "broker"
        for meter in self._recording:
            await self._record(meter, until=until)

    async def _wait_for_recovery(self) -> None:
        """Wait for the last row and for a refill of the store. Let a new node read its checkpoints."""
        last = RowId(ROLLUP, FLEET, self._billing.due_ns - self._billing.tables[ROLLUP].width_ns)
        end_s = self._mesh.elapsed_s + CLEAR_S
        pause_s = PAUSE_S
        while self._mesh.elapsed_s < end_s:
            await self._mesh.advance(pause_s)
            pause_s *= 2
            findings = (await self._mesh.status()).findings
            # A partition whose only meter is gone gets no entry that would end its wait.
            for meter in sorted(self._offline.difference(self._recording)):
                if any(f"`meshfold node retire {meter}`" in own.fix for own in findings):
                    await self._mesh.command(f"node retire {meter}")
                    self._offline.remove(meter)
            if any("cannot run" in own.line and "`reads_since" in own.line for own in findings):
                await self._permit_replays()
            elif all(own.kind != "store" for own in findings) and last in await self._rows():
                return

    async def run(self) -> None:
        mesh = self._mesh
        billing = self._billing
        advice = self._plant.advice
        advice.preparations.append(self._prepare)
        advice.readers |= dict.fromkeys(billing.consumers, self._rows)
        await self._apply_rules()
        for meter in METERS if self._has_prices else ():
            await self._set_price(meter, time.time_ns())
        await mesh.start((CENTRE, self._centre), *((meter, self._meter) for meter in METERS))
        for step in range(STEPS):
            await self._record_all()
            for happen in self._steps[step]:
                await happen()
        # The readings of a later window make all rows final.
        await self._record_all()
        await self._record_all(width_ns := billing.tables[ROLLUP].width_ns)
        billing.due_ns = time.time_ns() - time.time_ns() % width_ns
        await self._wait_for_recovery()

        await advice.follow_all()
        billing.outcomes.append(await self._rows())
        if self._loses_checkpoints and self._is_brief:
            billing.unread = await self._unread()
        billing.reset = set(
            re.findall(r"(\S+)/\w+: \d+ commits lost", "\n".join((await mesh.status()).warnings))
        )
        await self._permit_replays()
        for consumer in billing.consumers:
            if consumer == CHECK or not billing.tables[consumer].upstream:
                await mesh.command(f"consumer rewind {consumer} --yes")
        assert await advice.wait_for_rewinds(), "a rewind does not end"
        # A rewind over expired input can report an accepted loss again.
        findings = await advice.findings()
        billing.after_rewind = [own for own in findings if not (self._is_brief and own.verb == "accept-loss")]
        billing.outcomes.append(await self._rows())
        mesh.record(f"rows: {_text(billing.outcomes[0])}")
        mesh.record(f"rows after a further rewind: {_text(billing.outcomes[1])}")
        for meter in self._offline:
            await mesh.command(f"node retire {meter}")


def _text(rows: Rows) -> str:
    first_ns = min((row_id.start_ns for row_id in rows), default=0)
    series: dict[str, list[str]] = defaultdict(list)
    for (table, key, start_ns), row in sorted(rows.items()):
        series[f"{table} {key}"].append(
            f"{(start_ns - first_ns) // PERIOD_NS}={row.value}{'!' * row.is_marked}"
        )
    return " | ".join(f"{name}: {' '.join(texts)}" for name, texts in series.items())


async def meters_are_billed_despite_incidents(plant: Plant, dice: Random) -> None:
    with plant.trouble("incidents"):
        await _Fleet(plant, dice).run()
