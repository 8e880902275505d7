"""`live`: runs one life of the plant, and has the model judge it."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Final

from mesh.tests.support.recount import miscounts
from meshfold.testing import SimulatedMesh, simulate
from meshfold_core.concurrency.tasks import all_of, first_of
from testing.tests.life.actions.table import Action
from testing.tests.life.line_pc import installed_connectors
from testing.tests.life.model.history import Crash
from testing.tests.life.model.isolation import is_waiting
from testing.tests.life.model.judge import judge
from testing.tests.life.model.recovery import REPETITIONS, growing
from testing.tests.life.model.violation import Violation
from testing.tests.life.neighbours.neighbour import Neighbour
from testing.tests.life.neighbours.table import NEIGHBOURS
from testing.tests.life.plan import Plan
from testing.tests.life.plant import Plant, Stuck, voters_of
from testing.tests.life.queries import query_the_store
from testing.tests.life.rules import plant_rules
from testing.tests.life.world import OWN_ERROR

#: The actions of a round begin within so many seconds.
OVERLAP_S: Final = 4.0
#: Seconds between two measures of a quiet plant.
QUIET_S: Final = 1.0
#: The last commits follow the last event by some seconds.
#: So a file that grows is measured up to so many times.
QUIET_MEASURES: Final = 12


@dataclass(frozen=True)
class Outcome:
    seed: int
    actions: str
    violations: list[Violation]
    timeline: list[str]
    digest: str
    readings: int
    simulated_s: float
    processor_s: float


def live(plan: Plan) -> Outcome:
    layout = plan.layout
    with installed_connectors():
        return simulate(
            partial(_live, plan, time.process_time()),
            seed=plan.seed,
            voters=voters_of(layout),
            grace=layout.grace,
            rules=_rules(plan)(),
        )


def _neighbours(plan: Plan) -> tuple[type[Neighbour], ...]:
    return NEIGHBOURS if plan.layout.has_neighbours else ()


def _rules(plan: Plan) -> Callable[..., str]:
    kinds = _neighbours(plan)
    return partial(
        plant_rules,
        streams=plan.streams,
        roles="\n".join(kind.roles for kind in kinds),
        nodes="\n".join(kind.nodes for kind in kinds),
    )


async def _live(plan: Plan, begun_s: float, mesh: SimulatedMesh) -> Outcome:
    mesh.allow_failures(OWN_ERROR)
    plant = Plant(mesh, plan.layout, _rules(plan))
    ended_early: list[Violation] = []
    try:
        await first_of(_play(plan, plant), plant.supervise())
    except Stuck as error:
        mesh.record(str(error))
        ended_early.append(Violation("stuck", "plant", str(error)))
    except Exception as error:  # noqa: BLE001 - reported with the seed and the timeline
        ended_early.append(Violation("action failed", type(error).__name__, str(error)))
    history = plant.history
    history.now = mesh.elapsed_s
    await mesh.check_accounting()
    history.crashes += [Crash(failure.at_s, failure.who, failure.text) for failure in mesh.failures]
    # The model judges them.
    mesh.allow_failures()
    return Outcome(
        plan.seed,
        str(plan),
        [*judge(history), *ended_early],
        mesh.timeline.lines(),
        mesh.timeline.digest(),
        len(history.readings),
        mesh.elapsed_s,
        time.process_time() - begun_s,
    )


async def _play(plan: Plan, plant: Plant) -> None:
    neighbours = [kind(plant) for kind in _neighbours(plan)]
    for neighbour in neighbours:
        await neighbour.prepare()
    await plant.build()
    for neighbour in neighbours:
        await neighbour.start()
    for number, actions in enumerate(plan.rounds):
        await all_of(
            _act(plant, action, Random(f"{plan.seed} {number} {action.name}"), len(actions) > 1)
            for action in actions
        )
        await plant.resolve_dead_letters()
        await plant.recover()
    await all_of(neighbour.finish() for neighbour in neighbours)
    await _await_expectations(plant)
    for sensor in plant.history.sensors.values():
        sensor.end = min(sensor.end, plant.mesh.elapsed_s)
    await plant.catch_up()
    if plant.history.store_damaged_at and plant.history.readings:
        await plant.look_at_store()
    for repetition in range(QUIET_MEASURES):
        await plant.mesh.advance(QUIET_S if repetition else 0)
        await plant.measure("quiet seconds", quiet=True)
        if repetition >= REPETITIONS and not growing(plant.history.sizes["quiet seconds"]):
            break
    await plant.advice.follow_all()
    await plant.recover()
    plant.history.miscounts += miscounts(plant.mesh, plant.voters)
    await query_the_store(plant)
    await plant.consumers.audit(is_idle=True)


async def _await_expectations(plant: Plant) -> None:
    while is_waiting(plant.history):
        await plant.mesh.advance(QUIET_S)
        plant.history.now = plant.mesh.elapsed_s


async def _act(plant: Plant, action: Action, dice: Random, overlaps: bool) -> None:
    await plant.mesh.advance(dice.uniform(0, OVERLAP_S if overlaps else 1))
    plant.mesh.record(f"{action.name} begins")
    await action.run(plant, dice)
    plant.mesh.record(f"{action.name} ends")
