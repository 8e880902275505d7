"""Makes a running node a voter, and an ordinary member again, as the voter list says."""

from __future__ import annotations

import asyncio
from typing import Final

from meshfold.core.concurrency.tasks import end_jobs
from meshfold.core.errors import FrameRejected, MeshfoldError
from meshfold.core.model.registry import Action
from meshfold.mesh.member.authorization import require_action, require_admin
from meshfold.mesh.member.enrolment import AuthorityFolder
from meshfold.mesh.member.enrolment.voter_state import VoterState
from meshfold.mesh.member.runtime import Runtime
from meshfold.mesh.member.voter_list_sync import VoterListSync
from meshfold.mesh.protocol.call import NOTHING, Nothing
from meshfold.mesh.protocol.voters import VOTER_APPOINT, VOTER_STATE, Appoint, Replica
from meshfold.mesh.rpc.responder import Responder
from meshfold.mesh.voter.voter_log import erase_keys, group_folder
from meshfold.mesh.voter.voter_services import VoterServices
from meshfold.security import Identity
from meshfold.security.voter_list import VoterList

__all__ = ("VoterRole",)

RETRY_S: Final = 1.0


class VoterRole:
    """Opens and closes the `VoterServices` of one node."""

    def __init__(
        self, runtime: Runtime, responder: Responder, voter_list: VoterListSync, services: VoterServices
    ) -> None:
        self._runtime = runtime
        self._voter_list = voter_list
        self._services = services
        self._authority_dir = runtime.context.authority_dir or runtime.context.state_dir / "authority"
        self._started = False
        self._changing = asyncio.Lock()
        self._wake = asyncio.Event()
        self._job: asyncio.Task[None] | None = None
        self._trouble = ""
        runtime.known_voters.on_change(self._wake.set)
        responder.serve(VOTER_STATE, self.state)
        responder.serve(VOTER_APPOINT, self.appoint)

    @property
    def _is_replica(self) -> bool:
        return self._runtime.identity.tag in self._runtime.known_voters.replicas

    async def open(self) -> None:
        """Open the services of a voter, and follow the voter list from now on. Raises as `VoterServices.open`."""
        if self._runtime.quiet:
            return
        if self._runtime.is_voter:
            await self._services.open()
        self._wake.set()
        self._job = self._runtime.loop.create_task(self._run())

    async def start(self) -> None:
        """Start the services that need keys, now and whenever they are opened."""
        async with self._changing:
            self._started = True
            await self._services.start()

    async def _run(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            try:
                async with self._changing:
                    await self._follow()
                self._trouble = ""
                self._runtime.problems.clear("voter role")
            except (MeshfoldError, OSError) as error:
                self._trouble = str(error)
                self._runtime.problems.report("voter role", f"cannot follow the voter list: {error}")
                await asyncio.sleep(RETRY_S)
                self._wake.set()

    async def _follow(self) -> None:
        runtime = self._runtime
        services = self._services
        if (control := services.control) is not None:
            if self._is_replica:
                control.allow_replicas()
                return
            await self._voter_list.save()
            await self._close_services()
            control.policy_store.tree.store.erase()
        if self._is_replica:
            await self._open_services()
        elif (group_folder(runtime.context.state_dir, runtime.identity) / "keys").exists():
            await asyncio.to_thread(self._erase)

    async def _open_services(self) -> None:
        await self._voter_list.save()
        # The new login has the rights of a voter.
        await self._runtime.transport.renew()
        try:
            await self._services.open()
            if self._started:
                await self._services.start()
        except (MeshfoldError, OSError):
            await self._close_services()
            raise

    async def _close_services(self) -> None:
        await self._services.stop()
        await self._services.close()

    def _erase(self) -> None:
        """Erase the secrets of a former voter. The folder where the mesh was made keeps its authority, which others use."""
        runtime = self._runtime
        if runtime.context.member == runtime.name:
            AuthorityFolder.erase(self._authority_dir)
        erase_keys(runtime.context.state_dir, runtime.identity)

    async def state(self, sender: Identity, request: Nothing) -> Replica:
        """Answer `voter_state`: this node's issuer, if it has one, and how far its control log is."""
        if not self._runtime.book.grants_of(sender.tag):
            require_action(self._runtime.book, sender, Action.META_READ, "see the voters")
        control = self._services.control
        complete = (self._authority_dir / "root.sealed").exists()
        return Replica(
            certificate=(self._authority_dir / "issuer" / "certificate").read_bytes() if complete else b"",
            voter_state=self._runtime.known_voters.state().encode(),
            applied=None if control is None else control.log.state.applied,
            leads=control is not None and control.leads,
            trouble=self._trouble if control is None else control.log.trouble() or "",
        )

    async def appoint(self, sender: Identity, request: Appoint) -> Nothing:
        """Answer `voter_appoint`: store the issuer that a proposed voter list names for this node.

        :raises FrameRejected: if the root key did not propose this node with this issuer, or the node is a learner already
        """
        runtime = self._runtime
        known = self._runtime.known_voters
        require_admin(runtime.book, sender, "change the voters")
        known.take(VoterState.decode(request.voter_state))
        proposal = VoterList.parse(request.proposal)
        proposal.verify(runtime.directory.trust)
        files = request.files
        named = [one.certificate.raw for one in proposal.voters if runtime.is_ours(one.identity)]
        async with self._changing:
            if (
                named != [files.get("issuer/certificate")]
                or proposal.number <= known.number
                or self._is_replica
            ):
                raise FrameRejected("member", f"the proposal does not appoint {runtime.name}")
            await self._follow()
            await asyncio.to_thread(AuthorityFolder.install, self._authority_dir, files)
        return NOTHING

    async def stop(self) -> None:
        """Stop following the list, and stop the services."""
        async with self._changing:
            if self._job is not None:
                await end_jobs((self._job,))
            await self._services.stop()
