"""What can happen to a consumer of any kind: its code raises, it is rewound or added,
or it gets or loses `failover`.
"""

import contextlib
from dataclasses import replace
from random import Random
from typing import Final

from testing.tests.life.actions.durations import a_moment, a_while
from testing.tests.life.actions.handlers import burst
from testing.tests.life.gateway import TICK_S
from testing.tests.life.model.history import (
    BALANCE,
    BILLING,
    PIPELINE,
    QUEUE,
    RETRIES,
    SINKS,
    STOCK,
    SUMMARIES,
    TABLE,
    TOTALS,
    Command,
)
from testing.tests.life.plant import BROKER, OFFICE, Plant
from testing.tests.life.world import MOVABLE

PIPELINES: Final = (PIPELINE, SUMMARIES, TOTALS, BALANCE)
_WITH_RETRIES: Final = (*PIPELINES, *SINKS, BILLING, STOCK)
FAILING: Final = (*_WITH_RETRIES, QUEUE)
REWINDABLE: Final = (PIPELINE, TOTALS)
SEEKABLE: Final = (*_WITH_RETRIES, TABLE)


async def _kill_between_attempts(plant: Plant, dice: Random, consumer: str) -> None:
    failures = plant.world.services[consumer].failures
    before = failures.total()
    with contextlib.suppress(TimeoutError):
        await plant.mesh.until(lambda: failures.total() > before, within=2 * TICK_S)
    await plant.mesh.advance(dice.uniform(0, 0.7))
    nodes = plant.nodes_of(consumer)
    await plant.restart(*(nodes if dice.random() < 0.7 else [dice.choice(nodes)]), kill=dice.random() < 0.8)


async def _fail(plant: Plant, dice: Random, consumer: str) -> None:
    """Let a consumer raise for all readings or for some: always, or only at first."""
    service = plant.world.services[consumer]
    plant.failing[consumer] = "redrive" if dice.random() < 0.8 else "discard"
    coming = len(plant.history.readings) + 1
    with plant.trouble("consumer raises", only=consumer):
        how = dice.choice(("down", "some", "flaky"))
        service.down = how == "down"
        service.refuses = set(dice.sample(range(coming, coming + 8), 4 if how == "some" else 0))
        service.flaky = dice.randint(1, RETRIES) if how == "flaky" else 0
        service.rejects = how != "flaky" and dice.random() < 0.3
        plant.mesh.record(f"its service {'rejects' if service.rejects else 'fails'}: {how}")
        plant.world.bursts[dice.choice(plant.gateways)] += [0] * dice.randint(0, 6)
        if dice.random() < 0.6:
            await _kill_between_attempts(plant, dice, consumer)
        await plant.mesh.advance(TICK_S)
        await a_moment(plant, dice)
        if dice.random() < 0.2:
            await plant.consumers.run("redrive", consumer, check=False)
        service.down = False
        service.refuses = set()
        service.flaky = 0


async def consumer_raises(plant: Plant, dice: Random) -> None:
    """A pipeline raises after it has changed its state. Sometimes its node is killed during the redrive."""
    if (consumer := plant.choose(dice, FAILING)) is None:
        return
    await _fail(plant, dice, consumer)
    if dice.random() < 0.5:
        with plant.trouble("redrive", only=consumer):
            await plant.consumers.run("redrive", consumer, check=False)
            await plant.mesh.advance(dice.uniform(0, 0.3))
        if dice.random() < 0.6:
            await plant.restart(*plant.nodes_of(consumer), kill=True)


async def window_function_raises(plant: Plant, dice: Random) -> None:
    """Only the results of two readings are missing. Their windows keep the readings."""
    if plant.choose(dice, (SUMMARIES,)) is None:
        return
    service = plant.world.services[SUMMARIES]
    plant.failing[SUMMARIES] = "discard"
    coming = len(plant.history.readings) + 1
    with plant.trouble("window function raises", only=SUMMARIES):
        service.is_in_window = True
        service.refuses = set(dice.sample(range(coming, coming + 6), 2))
        service.flaky = dice.randint(0, RETRIES)
        plant.world.bursts[dice.choice(plant.gateways)] += [0] * 8
        if dice.random() < 0.5:
            await _kill_between_attempts(plant, dice, SUMMARIES)
        await plant.mesh.advance(TICK_S)
        await a_moment(plant, dice)
        service.refuses = set()
        service.flaky = 0


async def killed_after_a_result(plant: Plant, dice: Random) -> None:
    """A result has left its pipeline, so its checkpoint is stored.

    If the next run got that reading again, it would fail.
    """
    if (consumer := plant.choose(dice, PIPELINES)) is None:
        return
    mesh = plant.mesh
    nodes = plant.nodes_of(consumer)
    service = plant.world.services[consumer]
    handled = plant.history.handled
    async with plant.claim(BROKER, *nodes):
        with plant.trouble("killed after a result", halts=tuple(nodes)), contextlib.ExitStack() as delays:
            for name in nodes:
                delays.enter_context(mesh.delay(name, 0.2))
            before = len(handled)
            with contextlib.suppress(TimeoutError):
                await mesh.until(
                    lambda: any(row.consumer == consumer for row in handled[before:]), 3 * TICK_S
                )
            service.refuses = {row.reading for row in handled if row.consumer == consumer}
            for name in nodes:
                mesh.kill(name)
                mesh.launch(name)


async def sink_loses_its_peer(plant: Plant, dice: Random) -> None:
    """The database cannot be reached, or commits without answering. Neither uses up an attempt."""
    if (consumer := plant.choose(dice, SINKS)) is None:
        return
    peer = plant.world.services[consumer]
    with plant.trouble("sink has no peer", only=consumer):
        peer.is_unreachable = dice.random() < 0.5
        peer.loses_answers = not peer.is_unreachable
        await a_while(plant, dice)
        peer.is_unreachable = False
        peer.loses_answers = False


async def consumer_seeks_backward(plant: Plant, dice: Random) -> None:
    if (consumer := plant.choose(dice, SEEKABLE)) is None or plant.history.commands_for(consumer, "rewind"):
        return
    await burst(plant, dice, dice.randint(0, 8))
    with plant.trouble("seek", only=consumer):
        await plant.consumers.run("seek", consumer, check=False)
        await plant.mesh.advance(dice.uniform(0, 0.3))
    if dice.random() < 0.3:
        await plant.restart(*plant.nodes_of(consumer), kill=True)


async def pipeline_rewinds_to_a_time(plant: Plant, dice: Random) -> None:
    """It has to keep its results, and continue its totals."""
    if (consumer := plant.choose(dice, REWINDABLE)) is None:
        return
    await burst(plant, dice, dice.randint(2, 8))
    await a_moment(plant, dice)
    service = plant.world.services[consumer]
    times = [row.time_ns for row in plant.history.handled if row.consumer == consumer]
    # A reading that has failed before would change the totals.
    if not times or service.failures or service.refuses or plant.history.commands_for(consumer, "seek"):
        return
    with plant.trouble("rewind", only=consumer):
        await plant.consumers.rewind(consumer, dice.choice(times))
        await plant.mesh.advance(dice.uniform(0, 0.3))
    if dice.random() < 0.5:
        await plant.restart(*plant.nodes_of(consumer), kill=True)


async def consumer_is_added(plant: Plant, dice: Random) -> None:
    """It has to get all stored readings, and the others none of them again."""
    world = plant.world
    if not (absent := [name for name in (*FAILING, TABLE) if name not in world.layout.parts]):
        return
    consumer = dice.choice(absent)
    await a_moment(plant, dice)
    async with plant.switched_off(*dict.fromkeys((*plant.nodes_of(consumer), OFFICE))):
        world.layout = replace(world.layout, parts=(*world.layout.parts, consumer))
        plant.history.consumers += (consumer,)
        plant.history.commands.append(Command(plant.mesh.elapsed_s, consumer, "add", is_confirmed=True))


async def failover_is_added_or_removed(plant: Plant, dice: Random) -> None:
    """The workers get the version one after the other, and it may be rolled back.

    Sometimes the consumer has dead letters.
    """
    if (consumer := plant.choose(dice, MOVABLE)) is None:
        return
    if dice.random() < 0.4:
        await _fail(plant, dice, consumer)
    for _ in range(dice.randint(1, 2)):
        on_disk = plant.world.releases[plant.workers[0]].on_disk ^ {consumer}
        with plant.trouble("two versions", only=consumer):
            for name in dice.sample(plant.workers, len(plant.workers)):
                async with plant.switched_off(name, kill=dice.random() < 0.3):
                    plant.install(name, on_disk=on_disk)
                await a_moment(plant, dice)
