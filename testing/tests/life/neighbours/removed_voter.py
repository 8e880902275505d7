"""A voter that was stolen and removed, and keeps trying its old keys.

The operator has not updated the broker's configuration, so a restarted broker first trusts the thief, and
rejects the plant.
"""

import asyncio
import contextlib
import shutil
from typing import Final
from unittest import mock

from mesh.tests.support.stolen_keys import accepted_keys
from meshfold.core.errors import MeshfoldError
from meshfold.mesh import Node
from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_mesh.member.config.find_mesh import find_mesh
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.member.enrolment.local_enrolment import operator_of
from meshfold_mesh.voter.grants import broker_key_rotation, former_issuers
from testing.tests.life.model.history import Breach, Expectation
from testing.tests.life.neighbours.neighbour import Neighbour

STOLEN: Final = "stolen-voter"
PAUSE_S: Final = 4.0


class RemovedVoter(Neighbour):
    async def prepare(self) -> None:
        mesh = self.mesh
        await mesh.start(STOLEN)
        await mesh.command(f"voter add {STOLEN} --key-file {mesh.root_key}")
        folder = shutil.copytree(mesh.folder(STOLEN), mesh.root_key.with_name("thief"))
        self._authority = AuthorityFolder.open(folder / "authority")
        self._context = find_mesh(None, None, {"state_dir": str(folder)})[0]
        assert await accepted_keys(self._authority, self._context.url)
        voter = mesh.node(self.plant.voters[0])
        assert voter is not None
        issuer = self._authority.issuer.certificate.identity_pub
        ours = AuthorityFolder.open(mesh.folder(voter) / "authority")
        # No member needs the time of a handover yet.
        with (
            mock.patch.object(broker_key_rotation, "HANDOVER_S", 0),
            mock.patch.object(former_issuers, "HANDOVER_S", 0),
        ):
            await mesh.command(f"voter rm {STOLEN} --key-file {mesh.root_key}")
            await mesh.stop(STOLEN)
            await mesh.command(f"node retire {STOLEN}")
            await mesh.until(lambda: issuer in voter.admin.policy.revoked and ours.broker_keys().oldest)

    async def start(self) -> None:
        self._finished = asyncio.Event()
        self._task = asyncio.create_task(self._attack())

    async def finish(self) -> None:
        self._finished.set()
        await self._task

    async def _attack(self) -> None:
        while not self._finished.is_set():
            await self._sign_logins()
            if self.dice.random() < 0.2:
                await self._administer()
            await wait_for_event(self._finished, PAUSE_S)

    async def _sign_logins(self) -> None:
        expectation = Expectation(
            self.mesh.elapsed_s, "broker", "the rejection of old keys", None, within_s=2
        )
        self.history.expectations.append(expectation)
        while await accepted_keys(self._authority, self._context.url):
            if self._finished.is_set():
                return
            await self.mesh.advance(1)
        expectation.met_at = self.mesh.elapsed_s

    async def _administer(self) -> None:
        """Issue itself the identity and the grant of an operator, and request keys with a narrow login."""
        name = operator_of(self._authority.issuer.certificate.identity_pub)
        with contextlib.suppress(MeshfoldError, TimeoutError):
            async with asyncio.timeout(1), Node(name, self._context, quiet=True):
                self.history.breaches.append(Breach(STOLEN, "the voters have sent it keys"))
