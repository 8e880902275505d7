"""A site that was removed, stays connected to the relay, and replays what it has seen there.

It exists in the lives that have a relay. The honest party is the plant's other site, whose readings the model
checks. Each query to the voters about a hello ends in a reply, so the replies bound both kinds of work.
"""

import asyncio
import contextlib
from typing import Final

from mesh.tests.support.relay_tap import RelayTap
from meshfold_security.tunnel import HELLO, KNOCK, REPLY
from testing.tests.life.model.history import SITE, Breach, Cost
from testing.tests.life.neighbours.neighbour import Neighbour

REMOVED: Final = "tromso"
PAUSE_S: Final = 0.5
#: The copies of its own hello with which it begins.
BURST: Final = 200
#: The handshake messages that the honest ends may send: at first and for each trouble, and per second.
HANDSHAKES_MAX: Final = 40
HANDSHAKES_PER_S: Final = 0.25


class RemovedSite(Neighbour):
    _task: asyncio.Task[None] | None = None

    async def prepare(self) -> None:
        mesh = self.mesh
        if SITE not in self.plant.world.layout.parts:
            return
        site = await mesh.add_site(REMOVED)
        await mesh.link(site)
        self._tap = await RelayTap().connect()
        await site.restart("link-1")
        await mesh.until(lambda: self._tap.hellos)
        for machine in ("link-1", "hub", "broker"):
            site.kill(machine)
        # With an open token, the plant keeps listening on the subjects of this link.
        await mesh.command(f"link invite {REMOVED} --out {mesh.root_key.with_name('unused.token')}")
        await mesh.command(f"link rm {REMOVED} --yes")

    async def start(self) -> None:
        if self.plant.other_site is not None:
            self._began_s = self.mesh.elapsed_s
            self._task = asyncio.create_task(self._replay())

    async def finish(self) -> None:
        if self._task is None:
            return
        self._task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._task
        history = self.history
        handshakes = sum(data.startswith((HELLO, REPLY)) for _, data in self._tap.recorded)
        bound = HANDSHAKES_MAX * (1 + len(history.troubles)) + HANDSHAKES_PER_S * (
            self.mesh.elapsed_s - self._began_s
        )
        history.costs.append(Cost("handshake messages", handshakes, int(bound)))
        if REMOVED in (await self.mesh.command("link ls", check=False)).out:
            history.breaches.append(Breach(REMOVED, "it is linked again"))

    async def _replay(self) -> None:
        tap = self._tap
        dice = self.dice
        for _ in range(BURST):
            tap.publish(*tap.hellos[0])
            await self.mesh.advance(0.005)
        while True:
            await self.mesh.advance(PAUSE_S)
            with contextlib.suppress(OSError):
                await tap.connect()
            subject, data = dice.choice(tap.recorded)
            tap.publish(subject, dice.choice((data, data[:-1], KNOCK)))
            for hello in dice.choices(tap.hellos, k=4):
                tap.publish(*hello)
