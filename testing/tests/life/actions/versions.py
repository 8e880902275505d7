"""New versions, rollbacks, two versions side by side, and changed schemas."""

from dataclasses import replace
from functools import partial
from random import Random

from testing.tests.life.actions.durations import a_moment
from testing.tests.life.actions.handlers import burst
from testing.tests.life.gateway import TICK_S
from testing.tests.life.line_pc import LINE_PC, gateway_file
from testing.tests.life.model.history import QUEUE, TABLE
from testing.tests.life.plant import OFFICE, Plant
from testing.tests.life.readers import head_office
from testing.tests.life.records import Version
from testing.tests.life.worker import LEASE_S


def _other_revision(plant: Plant, name: str) -> int:
    return 3 - plant.world.releases[name].revision


async def new_version(plant: Plant, dice: Random) -> None:
    """The workers get another function, one after the other."""
    revision = _other_revision(plant, plant.workers[0])
    for name in plant.workers:
        await plant.deploy(name, revision=revision)
        await a_moment(plant, dice)


async def rollback(plant: Plant, dice: Random) -> None:
    revision = _other_revision(plant, plant.workers[0])
    await plant.deploy(*plant.workers, revision=revision)
    await a_moment(plant, dice)
    await plant.deploy(*plant.workers, revision=3 - revision)


async def two_versions_side_by_side(plant: Plant, dice: Random) -> None:
    """Only one worker is upgraded, and it stays so."""
    name = dice.choice(plant.workers)
    await plant.deploy(name, revision=_other_revision(plant, name))


async def gateway_file_is_edited(plant: Plant, dice: Random) -> None:
    """Its formula changes.

    Sometimes the first attempt has a mistake, and the line PC restarts before that is fixed.
    """
    if dice.random() < 0.5:
        plant.mesh.allow_failures("is not applied: .* 'comptue'")
        with plant.trouble("mistake in the gateway file"):
            plant.gateway_file.write_text(gateway_file(2).replace("compute", "comptue"))
            await a_moment(plant, dice)
            await plant.restart(LINE_PC, kill=dice.random() < 0.5)
            await a_moment(plant, dice)
    with plant.trouble("new gateway file"):
        plant.gateway_file.write_text(gateway_file(2))
        await a_moment(plant, dice)


async def rollback_of_a_new_output(plant: Plant, dice: Random) -> None:
    await burst(plant, dice, 5)
    for has_alarms in (False, True):
        await plant.deploy(*plant.workers, has_alarms=has_alarms)
        await plant.catch_up()


async def new_input(plant: Plant, dice: Random) -> None:
    """The workers are upgraded one by one, so some partitions have an input that others lack."""
    for worker in dice.sample(plant.workers, len(plant.workers)):
        await burst(plant, dice, 20)
        await plant.deploy(worker, totals_join=True)


async def new_partition_key(plant: Plant, dice: Random) -> None:
    """The new version may be refused, so it is rolled back."""
    await burst(plant, dice, 20)
    plant.mesh.allow_failures("cannot continue")
    with plant.trouble("another key"):
        await plant.deploy(*plant.workers, key_prefix="kiln ")
        await burst(plant, dice, 20)
        await plant.mesh.advance(LEASE_S)
        await plant.deploy(*plant.workers, key_prefix="")


async def _upgrade_schema(plant: Plant, schema: Version) -> None:
    """Upgrade all readers at once, and then the producers."""
    plant.release = replace(plant.release, schema=schema)
    await plant.deploy(OFFICE, *plant.workers, schema=schema)
    if plant.other_site is not None:
        plant.install("head-office", schema=schema)
        await plant.other_site.restart("head-office", partial(head_office, plant.world, plant.mesh.name))
    await plant.deploy(*plant.gateways, schema=schema)


async def new_field(plant: Plant, dice: Random) -> None:
    if plant.release.schema == "first":
        await _upgrade_schema(plant, "noted")


async def new_field_worker_by_worker(plant: Plant, dice: Random) -> None:
    """The first new worker runs beside an old one for a good while."""
    await plant.deploy(plant.workers[0], schema="noted")
    # If the new one hosts the queue, the consumer of the old one waits for its upgrade, and `status` says so.
    with plant.trouble("two versions"):
        await plant.catch_up()
        await plant.mesh.advance(LEASE_S)
    await _upgrade_schema(plant, "noted")


async def new_field_at_a_producer_first(plant: Plant, dice: Random) -> None:
    """A gateway is upgraded before the readers, and rolled back.

    The office gets a version for its dead letters.
    """
    name = dice.choice(plant.gateways)
    with plant.trouble("newer producer"):
        await plant.deploy(name, schema="noted")
        first = len(plant.history.readings) + 1
        await plant.mesh.advance(2 * TICK_S)
        await plant.deploy(name, schema=plant.release.schema)
        for number in range(first, len(plant.history.readings) + 1):
            plant.history.readings[number].usable = False
        await plant.restart(OFFICE)
        # The office puts the newer events aside, and goes on.
        await plant.mesh.until(lambda: plant.history.counted(TABLE, "dead_letters"))
        await plant.deploy(OFFICE, schema="noted")
        await plant.mesh.advance(TICK_S)
        await plant.consumers.run("redrive", TABLE)
        await plant.mesh.advance(2 * TICK_S)
        await plant.deploy(OFFICE, schema=plant.release.schema)


async def new_unit(plant: Plant, dice: Random) -> None:
    await burst(plant, dice, 20)
    await _upgrade_schema(plant, "kilograms")


async def new_unit_while_jobs_wait(plant: Plant, dice: Random) -> None:
    service = plant.world.services[QUEUE]
    with plant.trouble("slow jobs"):
        service.delay_s = 2.0
        await new_unit(plant, dice)
        service.delay_s = 0.0
