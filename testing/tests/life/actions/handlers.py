"""Handlers that raise, hang or are slow; backlogs; events that are too large or of another schema."""

import asyncio
import contextlib
import time
from random import Random
from typing import Final

from meshfold.core.errors import MeshfoldError
from meshfold.mesh import Node
from testing.tests.life.actions.durations import LASTING, a_moment, a_while, until_it_shows
from testing.tests.life.gateway import RETENTION_BYTES, TICK_S
from testing.tests.life.model.history import QUEUE, SUMMARIES, TABLE
from testing.tests.life.model.recovery import REPETITIONS
from testing.tests.life.model.violation import CATCH_UP_S
from testing.tests.life.plant import OFFICE, Plant
from testing.tests.life.records import FOREIGN_READINGS, READINGS
from testing.tests.life.window_counts import await_windows, late_events
from testing.tests.life.worker import IDLE_S, JOB_LEASE_S, JOB_RETRIES, LEASE_S, STATE_BYTES

#: Seconds for which the manual lets a handler take, before that is a fault.
HANGS_S: Final = 60.0


async def burst(plant: Plant, dice: Random, count: int, photo_bytes: int = 0) -> None:
    """Let a gateway publish many readings at once."""
    plant.world.bursts[dice.choice(plant.gateways)] += [photo_bytes] * count
    await plant.mesh.advance(TICK_S + 0.5)


async def _database_is_down(plant: Plant, dice: Random) -> None:
    database = plant.world.services[TABLE]
    failures = database.failures.total()
    with plant.trouble("database down", only=TABLE):
        database.down = True
        await plant.mesh.advance(2 * TICK_S)
        with plant.trouble(
            "handler raises", shows=OFFICE if database.failures.total() > failures else None, only=TABLE
        ):
            await a_while(plant, dice)
        database.down = False


async def handler_raises(plant: Plant, dice: Random) -> None:
    async with plant.claim("database"):
        await _database_is_down(plant, dice)


async def handler_raises_until_restart(plant: Plant, dice: Random) -> None:
    await handler_raises(plant, dice)
    await plant.restart(OFFICE, kill=dice.random() < 0.5)


async def handler_hangs(plant: Plant, dice: Random) -> None:
    """The database does not answer. Sometimes the office is killed meanwhile."""
    database = plant.world.services[TABLE]
    with plant.trouble("handler hangs"):
        database.hangs = True
        if dice.random() < LASTING:
            await plant.mesh.advance(HANGS_S)
            with plant.trouble("a call does not return", shows=OFFICE):
                await until_it_shows(plant)
        else:
            await a_moment(plant, dice)
        database.hangs = False
    if dice.random() < 0.5:
        await plant.restart(OFFICE, kill=True)


async def handler_is_slow(plant: Plant, dice: Random) -> None:
    service = plant.world.services[
        dice.choice((TABLE, QUEUE) if QUEUE in plant.history.consumers else (TABLE,))
    ]
    with plant.trouble("slow handler"):
        service.delay_s = dice.uniform(0.5, 3)
        await a_while(plant, dice)
        service.delay_s = 0.0


async def function_is_slow(plant: Plant, dice: Random) -> None:
    with plant.trouble("slow function"):
        plant.world.function_s = dice.choice((0.3, LEASE_S + 1))
        await a_moment(plant, dice)
        plant.world.function_s = 0.0


async def dead_letters_fill_up(plant: Plant, dice: Random) -> None:
    """The failover pipeline's function raises for more readings than its dead-letter store holds.

    The operator fixes it, and redrives them.
    """
    with plant.trouble("function raises"):
        plant.world.services[SUMMARIES].down = True
        await burst(plant, dice, dice.randint(20, 30), photo_bytes=STATE_BYTES // 50)
        if dice.random() < 0.5:
            await plant.restart(*plant.workers, kill=dice.random() < 0.5)
        with plant.trouble("dead-letter store is full", shows=SUMMARIES):
            await until_it_shows(plant)
        plant.world.services[SUMMARIES].down = False
        await plant.consumers.run("redrive", SUMMARIES)


async def consumer_is_slow_to_start(plant: Plant, dice: Random) -> None:
    """From now on it loads a model, which takes longer than its lease lasts."""
    async with plant.switched_off(*plant.workers):
        plant.world.install_s = LEASE_S + 1
        await burst(plant, dice, 6)


async def jobs_fail(plant: Plant, dice: Random) -> None:
    """Jobs fail until some are dead letters. The operator fixes the cause, and delivers them again."""
    service = plant.world.services[QUEUE]
    with plant.trouble("jobs fail"):
        service.down = True
        await a_moment(plant, dice)
        service.down = False
        await plant.consumers.look_at_dead_letters(QUEUE)
        await plant.consumers.run("redrive", QUEUE)


async def jobs_fail_unnoticed(plant: Plant, dice: Random) -> None:
    service = plant.world.services[QUEUE]
    with plant.trouble("jobs fail", shows=QUEUE):
        service.down = True
        await until_it_shows(plant)
        service.down = False
        await plant.consumers.run("redrive", QUEUE)


async def job_waits_for_its_backoff(plant: Plant, dice: Random) -> None:
    service = plant.world.services[QUEUE]
    service.refuses.add(len(plant.history.readings) + 1)
    await plant.mesh.advance(CATCH_UP_S + 10)
    service.refuses.clear()


async def long_job(plant: Plant, dice: Random) -> None:
    service = plant.world.services[QUEUE]
    with plant.trouble("long jobs"):
        service.delay_s = JOB_LEASE_S + 1
        await plant.mesh.advance((JOB_RETRIES + 3) * service.delay_s)
        service.delay_s = 0.0
    await plant.consumers.look_at_dead_letters(QUEUE)


async def slow_jobs_are_prefetched(plant: Plant, dice: Random) -> None:
    service = plant.world.services[QUEUE]
    with plant.trouble("slow jobs"):
        service.delay_s = JOB_LEASE_S / 4
        await burst(plant, dice, 60)
        await plant.mesh.advance((JOB_RETRIES + 3) * JOB_LEASE_S)
        service.delay_s = 0.0
    await plant.consumers.look_at_dead_letters(QUEUE)


async def worker_restarts_with_prefetched_jobs(plant: Plant, dice: Random) -> None:
    service = plant.world.services[QUEUE]
    with plant.trouble("slow jobs"):
        service.delay_s = 1.0
        await burst(plant, dice, 60)
        for _ in range(JOB_RETRIES + 2):
            await plant.restart(*plant.workers)
            await plant.mesh.advance(3)
        service.delay_s = 0.0
    await plant.consumers.look_at_dead_letters(QUEUE)


async def backlog(plant: Plant, dice: Random) -> None:
    """Many readings come at once, while their consumers are off."""
    async with plant.switched_off(*dice.choice(([OFFICE], plant.workers)), kill=dice.random() < 0.5):
        await burst(plant, dice, dice.randint(10, 30))


async def backlog_for_a_slow_function(plant: Plant, dice: Random) -> None:
    """The backlog takes three leases to work off."""
    async with plant.switched_off(*plant.workers):
        plant.world.function_s = 3 * LEASE_S / 150
        await burst(plant, dice, 150)


async def backlog_of_large_results(plant: Plant, dice: Random) -> None:
    async with plant.switched_off(*plant.workers):
        await burst(plant, dice, 150)


async def large_event(plant: Plant, dice: Random) -> None:
    await burst(plant, dice, 1, photo_bytes=100_000)


async def event_too_large_for_a_job(plant: Plant, dice: Random) -> None:
    """It becomes a dead letter, which the operator removes."""
    with plant.trouble("large event", shows=QUEUE):
        await burst(plant, dice, 1, photo_bytes=300_000)
        await until_it_shows(plant)
        await plant.consumers.look_at_dead_letters(QUEUE)
        await plant.consumers.run("discard", QUEUE)


async def event_too_large_for_a_state(plant: Plant, dice: Random) -> None:
    """It becomes a dead letter of the failover pipeline, which the operator removes."""
    with plant.trouble("large event", shows=SUMMARIES):
        await burst(plant, dice, 1, photo_bytes=1_500_000)
        await until_it_shows(plant)
        await plant.consumers.look_at_dead_letters(SUMMARIES)
        await plant.consumers.run("discard", SUMMARIES)


async def _run_script(plant: Plant, foreign: bool, retention: str) -> None:
    """Run a script that shares the route of the readings. The mesh may refuse it."""

    async def script(node: Node, stop: asyncio.Event) -> None:
        with contextlib.suppress(MeshfoldError):
            route = FOREIGN_READINGS if foreign else READINGS[plant.release.schema]
            bridge = node.bridge.share(
                route.with_options(retention=retention, retention_bytes=RETENTION_BYTES)
            )
            await bridge.ready()
            if foreign:
                node.bridge.graph.publish(route, 2.5)
                await bridge.reached("broker")

    with plant.trouble("script"):
        name = plant.new_name("script")
        await plant.mesh.start((name, script))
        await plant.mesh.advance(2)
        await plant.mesh.stop(name)


async def foreign_event(plant: Plant, dice: Random) -> None:
    await _run_script(plant, True, plant.release.retention)


async def second_producer_keeps_less(plant: Plant, dice: Random) -> None:
    async with plant.switched_off(OFFICE):
        await plant.mesh.advance(2 * TICK_S)
        await _run_script(plant, False, "2s")
        await plant.mesh.advance(15)


async def _overflow_the_store(plant: Plant, dice: Random) -> None:
    for _ in range(4):
        await burst(plant, dice, 10)
    await plant.mesh.advance(10)


async def _take_note_of_the_loss(plant: Plant) -> None:
    """`status` tells of expired events until the operator restarts their reader."""
    with plant.trouble("events have expired", shows="expired", warns=True):
        await until_it_shows(plant)
        await plant.restart(OFFICE)


async def events_expire(plant: Plant, dice: Random) -> None:
    async with plant.switched_off(OFFICE, *plant.workers):
        await _overflow_the_store(plant, dice)
    await _take_note_of_the_loss(plant)


async def events_of_a_new_run_expire(plant: Plant, dice: Random) -> None:
    async with plant.switched_off(OFFICE, *plant.workers):
        await plant.restart(*plant.gateways)
        await _overflow_the_store(plant, dice)
    await _take_note_of_the_loss(plant)


async def gateway_uploads_late(plant: Plant, dice: Random) -> None:
    """A gateway is cut off for much longer than `idle`, and its readings still count in their windows.

    Sometimes the workers restart while the windows are waiting.
    """
    gateway = dice.choice(plant.gateways)
    with plant.trouble("cut"), plant.mesh.disconnect(gateway):
        await plant.mesh.advance(dice.uniform(2, 4) * IDLE_S)
        if dice.random() < 0.5:
            await plant.restart(*plant.workers, kill=dice.random() < 0.5)
        with plant.trouble("windows wait", shows=f"waiting for {gateway}", warns=True):
            await until_it_shows(plant)
        if dice.random() < 0.3:
            await plant.skip(dice.choice(("1h", "1d", "6d")))
    await plant.catch_up()
    counts = plant.history.windows[SUMMARIES]
    await await_windows(plant.mesh, plant.history, counts, time.time_ns())
    counts.late = await late_events(plant.mesh, SUMMARIES)


async def new_limit(plant: Plant, dice: Random) -> None:
    plant.world.limits += 1
    await a_moment(plant, dice)


async def producer_restarts_often(plant: Plant, dice: Random) -> None:
    name = dice.choice(plant.gateways)
    for _ in range(dice.randint(3, 5)):
        await plant.restart(name, kill=dice.random() < 0.5)
        await plant.mesh.advance(dice.uniform(0.01, 1.5))


async def producer_restarts_for_ever(plant: Plant, dice: Random) -> None:
    for _ in range(REPETITIONS + 2):
        for _ in range(2):
            await plant.restart(*plant.gateways)
            await plant.catch_up()
        # A receipt is kept until its entry is confirmed, so the measures must span more than a minute.
        await plant.mesh.advance(20)
        await plant.measure("restarts of a producer")
