"""A node has a backlog, and a slow connection to its broker."""

import contextlib
from random import Random
from typing import Final

from testing.tests.life.actions.handlers import burst
from testing.tests.life.model.history import TABLE, SlowConnection
from testing.tests.life.model.throughput import due_at
from testing.tests.life.plant import OFFICE, Plant

#: 2 Mbit/s.
BYTES_PER_S: Final = 250_000
PHOTO_BYTES: Final = 60_000
#: What a node logs when it misses its voter or its server.
LOSSES: Final = ("does not hear", "lost the server")


async def backlog_over_a_slow_connection(plant: Plant, dice: Random) -> None:
    """Megabytes of readings are stored while the office is off. It returns behind a slow connection."""
    mesh = plant.mesh
    history = plant.history
    photos = dice.randint(60, 80)
    with contextlib.ExitStack() as faults:
        async with plant.switched_off(OFFICE, kill=dice.random() < 0.5):
            await burst(plant, dice, photos, PHOTO_BYTES)
            last = len(history.readings)
            await mesh.until(lambda: history.readings[last].durable_at)
            faults.enter_context(plant.trouble("slow connection"))
            faults.enter_context(mesh.bandwidth(OFFICE, BYTES_PER_S))
            faults.enter_context(mesh.delay(OFFICE, dice.choice((0.005, 0.05))))
        slow = SlowConnection(
            mesh.elapsed_s,
            consumer=TABLE,
            bytes_per_s=BYTES_PER_S,
            size_bytes=photos * PHOTO_BYTES,
            last=last,
        )
        history.slow_connections.append(slow)
        with contextlib.suppress(TimeoutError):
            await mesh.until(
                lambda: any(row.consumer == TABLE and row.reading == last for row in history.handled),
                within=due_at(slow) - slow.begin + 1,
            )
        slow.end = mesh.elapsed_s
        slow.losses += [
            entry.text
            for entry in mesh.timeline.entries
            if entry.who == OFFICE and entry.at_s >= slow.begin and any(text in entry.text for text in LOSSES)
        ]
