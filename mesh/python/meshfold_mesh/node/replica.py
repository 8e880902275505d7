"""The additional duties of a node that is one of several replicas of a member.

`ReplicaProcess.prepare` sets up the replica's folder before the node starts. While the node runs, one replica
also runs the handlers (see `replica_consumers.py`), and one recovers the outboxes of stopped replicas. It
does so by briefly starting each of them as a node (a **visit**) until its outbox has been sent.

Invariant: only one process at a time uses a folder, because every node locks its folder while it runs.

Each replica has its own keys, because replay windows, nonces and the detection of clones rely on one process
for each key. A file lock chooses the one with the handlers, because an election would stop without the
voters.
"""

import asyncio
import contextlib
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import ConfigError, WiringError
from meshfold_core.model.address import escape_token
from meshfold_mesh.base.files import as_config_error, write_private
from meshfold_mesh.base.folders import FolderLock
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment import Enrolment, MemberFolder
from meshfold_mesh.member.enrolment.grant_files import read_identity
from meshfold_mesh.member.enrolment.join_client import JOIN_DOCUMENT, save_membership
from meshfold_mesh.member.enrolment.local_enrolment import OPERATOR
from meshfold_mesh.member.enrolment.replica_folder import (
    UNFINISHED,
    ReplicaFolder,
    context_in,
    replica_lock,
    try_lock,
)
from meshfold_mesh.member.enrolment.restart_state import RestartState
from meshfold_mesh.node.replica_consumers import CompanionNode, ReplicaConsumers
from meshfold_mesh.protocol.replicas import REPLICA_ADMIT, AdmitReplica, replica_name
from meshfold_security.replica import ReplicaKeys

if TYPE_CHECKING:
    from meshfold_mesh.node.session import Session

__all__ = ("ReplicaProcess",)

#: Seconds between checks for stopped replicas, and the maximum duration of a visit.
SWEEP_S: Final = 5.0
VISIT_S: Final = 10.0
#: Seconds that a start waits for a lock, and between two attempts.
LOCK_S: Final = 60.0
LOCK_AGAIN_S: Final = 0.05


class ReplicaProcess:
    """One replica of a member. It claims its folder when it is created.

    :param member: the enrolment of the member; `context` is the member's context
    :param run_node: runs another node in this process, given a name, a context and options of `Node`
    :raises ConfigError: if the member cannot have replicas, or no folder can be claimed
    """

    def __init__(
        self,
        member: Enrolment,
        context: Context,
        run_node: Callable[..., AbstractAsyncContextManager[CompanionNode]],
    ) -> None:
        self.member = member.identity.name
        self._member_pub = member.identity.node_pub
        self._member_context = context
        self._run_node = run_node
        _check_member(self.member)
        self._member_folder = member.store.restart_state.folder
        self._replicas = self._member_folder / "replicas"
        self.folder = ReplicaFolder.claim_first(self._replicas)
        self.name = replica_name(self.member, self.folder.keys.tag)
        self.context = context_in(self.folder.path, self.name, context)
        self.handlers = ReplicaConsumers(self._replicas, lambda: run_node(self.member, context))
        self._sweeping = replica_lock(self._replicas, "sweeping")
        #: whether the member may have an outbox from when it ran without replicas
        self._member_is_unvisited = member.store.restart_state.outboxes_path.exists()

    async def prepare(self) -> Enrolment:
        """Enrol the replica if it is new, and lock its folder.

        It raises the same errors as entering a node.
        """
        path = self.folder.path
        if not MemberFolder.exists(path):
            admitting = replica_lock(self._replicas, "admitting")
            await _wait_for(admitting)
            with admitting:
                await self._have_admitted()
        enrolment = MemberFolder.open(path).enrolment()
        with as_config_error("start a replica"):
            # Another replica may be recovering its outbox.
            running = enrolment.store.restart_state.lock
            await _wait_for(running)
            try:
                await asyncio.to_thread(write_private, path / UNFINISHED, b"")
            except BaseException:
                running.release()
                raise
        return enrolment

    async def _have_admitted(self) -> None:
        keys = self.folder.keys
        request = AdmitReplica(*ReplicaKeys.of(keys, self._member_pub))
        async with self._run_node(self.member, self._member_context, quiet=True, stays=False) as (session, _):
            answer = await session.voter_client.ask(REPLICA_ADMIT, request)
        document = JOIN_DOCUMENT.decode(answer.document)
        with as_config_error("save a new replica"):
            await asyncio.to_thread(
                save_membership, self.folder.path, keys, document, self._member_context.url
            )

    def start(self, session: Session) -> None:
        """Check periodically for stopped replicas, until the node stops."""
        scope = session.handler_scope.child("replicas")
        scope.defer(self._sweeping.release)
        scope.every("sweeping", SWEEP_S, partial(self._sweep, session, scope), at_once=False)

    async def _sweep(self, session: Session, scope: Scope) -> None:
        if not session.policy_sync.hears_voters or not try_lock(self._sweeping):
            return
        for mark in sorted(self._replicas.glob(f"*/{UNFINISHED}")):
            folder = mark.parent
            identity = read_identity(folder)
            if identity is not None and not session.trust.is_retired(identity) and _is_free(folder):
                context = context_in(folder, identity.name, self._member_context)
                visit = partial(self._visit, identity.name, context, mark.unlink)
                await scope.attempt(
                    folder.name, visit, problem=f"the outbox of {identity.name} cannot be sent yet"
                )
            else:
                scope.clear(folder.name)
        # A member that runs the handlers sends its outbox by itself.
        if self._member_is_unvisited and not self.handlers.are_declared and _is_free(self._member_folder):
            await self._visit(self.member, self._member_context, self._record_member_visited)

    def _record_member_visited(self) -> None:
        self._member_is_unvisited = False

    async def _visit(self, name: str, context: Context, on_sent: Callable[[], Any]) -> None:
        """Run a stopped replica for up to `VISIT_S`, so that it sends its outbox.

        A large backlog takes several visits. Between them, a process that has claimed the folder can start.
        """
        async with self._run_node(name, context, stays=False) as (session, _):
            try:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(VISIT_S):
                        await session.store.wait_for_recovered_outboxes()
                    on_sent()
            finally:
                # Otherwise closing would wait for the rest.
                session.me.shutdown.begin(0.0)


def _check_member(name: str) -> None:
    if name == OPERATOR:
        raise ConfigError(f"{name} cannot have replicas", fix="give the node a name", item="replicas")
    try:
        escape_token(replica_name(name, bytes(8)))
    except WiringError:
        raise ConfigError(
            f"the name {name} is too long for replicas", fix="use at most 37 characters", item="name"
        ) from None


def _is_free(folder: Path) -> bool:
    """Whether no process runs the node of a folder."""
    running = RestartState(folder).lock
    is_free = try_lock(running)
    running.release()
    return is_free


async def _wait_for(lock: FolderLock) -> None:
    for _ in range(round(LOCK_S / LOCK_AGAIN_S)):
        if try_lock(lock):
            return
        await asyncio.sleep(LOCK_AGAIN_S)
    lock.acquire()
