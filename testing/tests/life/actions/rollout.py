"""An operator rolls out gateway files, valid and invalid, to sites that fail or are replaced."""

import asyncio
import json
from dataclasses import dataclass
from random import Random
from typing import Final, NoReturn

import meshfold as mf
from meshfold.connectors import Reading
from meshfold.testing import GatewayApp, SimulatedSink, SimulatedSource
from meshfold_core.concurrency.tasks import all_of, first_of
from meshfold_core.errors import WiringError
from testing.tests.life.model.history import Formula, RolloutRow, SiteLog
from testing.tests.life.model.violation import CATCH_UP_S
from testing.tests.life.plant import Plant

SITES: Final = ("site-1", "site-2")
REVISIONS: Final = 4
SECOND_NS: Final = 10**9
#: When every simulation begins.
START_NS: Final = 1_893_456_000 * SECOND_NS
#: Edits of a valid file, each of which a site rejects at another step.
MISTAKES: Final = (
    ('use = "window"', 'use = "windwo"'),
    ("${factor}", "${fcator}"),
    ('connection = "plc"', 'connection = "elsewhere"'),
    ('count = "int"', 'count = "float", note = "str"'),
    ("{self}/line/rows", "office/line/rows"),
    ('name = "line"', 'name = "other"'),
)


def gateway_file(formula: Formula, actor: str, storage: str) -> str:
    """:param storage: the options of the route with the readings"""
    return f"""
format = "meshfold-network/1"
name = "line"
connections = [
  {{ source = "raw", sink = "scale.in" }},
  {{ source = "scale.out", sink = "{actor}.in" }},
  {{ source = "{actor}.out", sink = "rows" }},
]
routes.raw = {{ address = "{{self}}/line/raw", schema = "int"{storage} }}
routes.rows.address = "{{self}}/line/rows"
routes.rows.schema = {{ count = "int", sum = "float"{', max = "float?"' * formula.has_max} }}
sources.plc = {{ use = "mqtt", into = "raw", connection = "plc", config.topics = ["plc"] }}
sinks.erp = {{ use = "nats", of = "rows", connection = "erp", config.subject = "rows" }}
actors.scale = {{ use = "compute", config.expression = "value * ${{factor}}" }}

[actors.{actor}]
use = "window"
config.width = "{formula.width_ns // SECOND_NS}s"
config.aggregate = {{ count = "count", sum = "sum"{', max = "max"' * formula.has_max} }}
"""


@dataclass
class _Row:
    count: int
    sum: float
    max: float | None = None


class _Site:
    def __init__(self, plant: Plant, name: str, *, input_expires: bool) -> None:
        self._mesh = plant.mesh
        self.name = name
        self.log = plant.history.sites[name] = SiteLog(input_expires)
        self._plc, self._erp = SimulatedSource(), SimulatedSink()
        self.app = GatewayApp(
            sources={"plc": lambda: self._plc.connector(replays=True)},
            sinks={"erp": self._erp.connector},
            connections={
                "plc": {"use": "mqtt", "url": f"mqtt://{name}"},
                "erp": {"use": "nats", "url": f"nats://{name}", "write": True},
            },
        )

    async def measure(self, dice: Random) -> NoReturn:
        """Send a reading for each second, and observe the site."""
        log = self.log
        second = int(self._mesh.elapsed_s)
        while True:
            await asyncio.sleep(0.5)
            while second < int(self._mesh.elapsed_s):
                log.readings.append(reading := (START_NS + second * SECOND_NS, dice.randint(1, 999)))
                self._plc.send(Reading(reading[1], key="load", time=reading[0]))
                second += 1
            if (revision := self._revision()) is not None and log.revisions[-1:] != [revision]:
                log.revisions.append(revision)

    def has_row_after(self, time_ns: int) -> bool:
        return any(event.time >= time_ns for event in self._erp.events[-1:])

    async def record_rows(self, *, from_store: bool = False) -> None:
        """Record what the sink has got. The sink of a later revision may not have had the field `max`."""
        written = list(self._erp.events)
        node = await self._mesh.until(lambda: self._mesh.node(self.name))
        rows = await node.history(mf.route(f"{self.name}/line/rows", _Row, retention="7d"))
        stored = {event.id: event for event in rows}
        if from_store:
            results = [(row, row.value.count, row.value.sum) for row in rows if not row.provisional]
        else:
            results = [(stored[event.id], event.value["count"], event.value["sum"]) for event in written]
        for row, count, total in results:
            taints = tuple(map(str, row.taints))
            self.log.rows.append(
                RolloutRow(row.window_start, row.time + 1, count, total, row.value.max, taints)
            )
        self.log.is_finished = True

    def _revision(self) -> int | None:
        try:
            return None if (node := self._mesh.node(self.name)) is None else node.admin.revisions.running
        except WiringError:
            return None

    async def fail(self, dice: Random) -> None:
        """Begin a fault at about the time at which a revision arrives, and end it."""
        mesh = self._mesh
        await asyncio.sleep(dice.choice((0, dice.uniform(0, 1.5), dice.uniform(0, 4))))
        faults = []
        if dice.random() < 0.4:
            faults.append(mesh.disconnect(self.name))
        if dice.random() < 0.25:
            self.log.had_full_disk = True
            faults.append(mesh.fill_disk(self.name))
        for _ in range(dice.choice((0, 0, 1, 2))):
            mesh.kill(self.name)
            await asyncio.sleep(dice.uniform(0, 2))
            mesh.launch(self.name)
            await asyncio.sleep(dice.uniform(0, 3))
        await asyncio.sleep(dice.uniform(0, 10) * bool(faults))
        for fault in faults:
            fault.end()
        if not mesh.is_running(self.name):
            mesh.launch(self.name)


async def _apply(plant: Plant, file: str, factor: int) -> int:
    folder = plant.mesh.root_key.with_name("sites")
    folder.mkdir(exist_ok=True)
    past = 'reads = ["{self}/line/*"]\nreads_since = 2020-01-01'
    roles = f'[roles.site]\ngateway = "gateway.toml"\n{past}\n[variables."site-*"]\nfactor = {factor}'
    (folder / "rules.toml").write_text(plant.rules(roles=roles, nodes='site = ["site-*"]'))
    (folder / "gateway.toml").write_text(file)
    result = await plant.mesh.command(f"rules apply {folder / 'rules.toml'} --wait 0 --json", check=False)
    revision: int = json.loads(result.out)["revision"]
    return revision


async def _operate(plant: Plant, sites: list[_Site], storage: str, dice: Random) -> None:
    widths_s = dice.choice(((6,), (6,), (6, 12)))

    async def roll_out(*, is_valid: bool) -> None:
        formula = Formula(dice.randint(1, 3), dice.choice(widths_s) * SECOND_NS, dice.random() < 0.5)
        file = gateway_file(formula, dice.choice(("sums", "sums", "totals")), storage)
        mistake = ("", "") if is_valid else dice.choice(MISTAKES)
        revision = await _apply(plant, file.replace(*mistake), formula.factor)
        plant.mesh.record(f"revision {revision}: {formula} {mistake}")
        if is_valid:
            plant.history.formulas[revision] = formula

    async def wait_for_all() -> None:
        newest = [max(plant.history.formulas)]
        await plant.mesh.until(
            lambda: all(site.log.revisions[-1:] == newest for site in sites), 2 * CATCH_UP_S
        )

    await roll_out(is_valid=True)
    await wait_for_all()
    for number in range(1, REVISIONS + 1):
        await asyncio.sleep(dice.uniform(0, 8))
        is_valid = number == REVISIONS or dice.random() < 0.6
        await all_of([roll_out(is_valid=is_valid), *(site.fail(Random(dice.random())) for site in sites)])
    await wait_for_all()
    closed_ns = START_NS + int(plant.mesh.elapsed_s) * SECOND_NS
    await plant.mesh.until(lambda: all(site.has_row_after(closed_ns) for site in sites), 2 * CATCH_UP_S)


async def revisions_are_rolled_out(plant: Plant, dice: Random) -> None:
    storage = dice.choice(("", ", local = true", ", local = true", ', local = true, retention = "3s"'))
    sites = [_Site(plant, name, input_expires="retention" in storage) for name in SITES]
    plant.mesh.allow_failures("of the gateway file cannot run|No space left on device")
    with plant.trouble("a rollout"):
        await plant.mesh.start(*((site.name, site.app) for site in sites))
        measuring = (site.measure(Random(dice.random())) for site in sites)
        await first_of(_operate(plant, sites, storage, dice), *measuring)
        for site in sites:
            await site.record_rows()


async def gateway_is_replaced(plant: Plant, dice: Random) -> None:
    """Each new machine reads all readings again. The old one may have had rows that it had not uploaded."""
    mesh = plant.mesh
    site = _Site(plant, SITES[0], input_expires=False)
    formula = Formula(1, 6 * SECOND_NS, has_max=False)
    mesh.allow_failures("of the gateway file cannot run|No space left on device")

    async def replace_twice() -> None:
        await mesh.until(lambda: site.has_row_after(0), CATCH_UP_S)
        for _ in range(2):
            with mesh.disconnect(site.name):
                await asyncio.sleep(dice.choice((0, dice.uniform(0, 20))))
                mesh.kill(site.name)
            await mesh.replace(site.name)
            await site.fail(dice)
        closed_ns = START_NS + int(mesh.elapsed_s) * SECOND_NS
        await mesh.until(lambda: site.has_row_after(closed_ns), 2 * CATCH_UP_S)

    with plant.trouble("a replacement"):
        revision = await _apply(plant, gateway_file(formula, "sums", ", local = true"), formula.factor)
        plant.history.formulas[revision] = formula
        await mesh.start((site.name, site.app))
        await first_of(replace_twice(), site.measure(Random(dice.random())))
        await site.record_rows(from_store=True)
