"""Runs the gateway file that the rules assign to the role of a node.

A node starts with the last revision that it has accepted, which needs no connection. If no revision can run,
it runs an empty file and waits for the next one, so that an operator can always repair it from afar.
"""

import asyncio
import contextlib
import dataclasses
import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, NoReturn

from meshfold_connectors.gateway.converted_connections import FILE, FOLDER, convert_revision, load_converted
from meshfold_connectors.gateway.document import GatewayDocument
from meshfold_connectors.gateway.installation import Installation
from meshfold_connectors.gateway.lifecycle import GatewayLifecycle, needs_new_node, version_in
from meshfold_connectors.gateway.plan import GatewayEnvironment, Plan
from meshfold_connectors.gateway.revision_plan import (
    UNREACHABLE,
    check_name,
    check_revision,
    plan_of,
    referenced_by,
    require_space,
)
from meshfold_connectors.gateway.saved_version import SavedVersion
from meshfold_core.concurrency.problem_log import REJECTED
from meshfold_core.concurrency.tasks import Backoff, all_of, first_of, wait_for_event
from meshfold_core.errors import (
    FrameRejected,
    GrantDenied,
    KeyMissing,
    MeshfoldError,
    QueueFull,
    StoreUnavailable,
)
from meshfold_core.logs import get_logger
from meshfold_core.model.problems import Problems
from meshfold_mesh.node import Node
from meshfold_mesh.protocol.gateways import (
    GATEWAY_SYNC,
    REASON_CHARS_MAX,
    GatewayCheck,
    GatewayFiles,
    GatewayState,
)
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.rules.gateways import variables_of

__all__ = ("AssignedGateway",)

#: For the requests to the voters, and for a revision whose error may go away.
RETRY: Final = Backoff(2.0, 600.0)
#: Seconds between two checks while a revision is rejected or not saved.
POLL_S: Final = 1.0
#: Seconds in which the grants and the policy of a revision may still arrive, so nothing is reported yet.
GRANTS_S: Final = 10.0
_TEMPORARY: Final = (*UNREACHABLE, StoreUnavailable, QueueFull, KeyMissing)
_EMPTY: Final = b'format = "meshfold-network/1"\nname = "none"\n'

_log = get_logger("meshfold.gateway")


@dataclass(slots=True, eq=False)
class _Revision:
    """A revision, and the outcome of its last attempt."""

    files: GatewayFiles
    #: when it arrived, by the clock of the event loop
    received_s: float = 0.0
    plan: Plan | None = None
    error: MeshfoldError | None = None
    #: when it first failed and when it is tried again, by the clock of the event loop
    failed_s: float = math.inf
    retry_s: float = 0.0
    #: what the node was allowed to do during the last attempt
    capabilities: object = None
    delays: Iterator[float] = field(default_factory=RETRY.delays)

    @property
    def number(self) -> int:
        return self.files.revision


class AssignedGateway(GatewayLifecycle):
    """A gateway that follows the rules. `run` never fails because of a revision.

    :param folder: where the relative paths of a gateway file start
    """

    def __init__(self, environment: GatewayEnvironment, folder: Path) -> None:
        super().__init__(environment)
        self._folder = folder
        #: those of the settings, without the converted ones
        self._own_connections = environment.connections
        self.plan = self._empty = Plan(Path("gateway.toml"), _EMPTY, environment)
        #: the last revision that has run, the last one that is saved, and the last one that was received
        self._accepted: _Revision | None = None
        self._on_disk: _Revision | None = None
        self._newest: _Revision | None = None
        #: what the voters have sent, until it becomes the newest
        self._incoming: GatewayFiles | None = None
        #: the revision that has started
        self._running: int | None = None
        self._reported = GatewayState()
        #: None until the voters have responded
        self._is_assigned: bool | None = None

    @property
    def revision(self) -> int | None:
        """The revision of the rules whose file runs."""
        return None if (running := self._revision_of(self.plan)) is None else running.number

    def _revision_of(self, plan: Plan) -> _Revision | None:
        return next((own for own in (self._newest, self._accepted) if own and own.plan is plan), None)

    async def _prepare(self, node: Node) -> None:
        self._environment = dataclasses.replace(self._environment, node=member_of(node.name))
        self._saved = SavedVersion(node.admin.folder, None)
        self._node_folder = node.admin.folder
        await asyncio.to_thread(self._load_converted)
        node.admin.revisions.check = partial(self._check, node)
        if self._newest is None and (version := await asyncio.to_thread(version_in, self._saved)):
            assert version.assigned is not None
            saved = self._accepted = self._on_disk = self._newest = _Revision(version.assigned)
            try:
                self.plan = await self._plan_of(saved)
            except MeshfoldError as error:
                self._fail(saved, error)
        if (running := self._revision_of(self.plan)) is not None:
            running.capabilities = node.admin.revisions.capabilities

    def _load_converted(self) -> None:
        converted = load_converted(self._node_folder)
        names = [name for name in converted if name not in self._own_connections]
        connections = {**converted, **self._own_connections}
        self._environment = dataclasses.replace(self._environment, connections=connections, converted=names)

    def _converted_document(self, content: GatewayFiles) -> GatewayDocument | None:
        """Convert the saved revision, or a later one that has changed only other parts of the rules."""
        saved = self._on_disk and self._on_disk.files
        node = self._environment.node
        if not saved or (content.files, variables_of(content, node)) != (
            saved.files,
            variables_of(saved, node),
        ):
            return None
        document = convert_revision(saved, self._environment, self._folder, self._saved, self._node_folder)
        self._load_converted()
        return document

    async def _plan_of(self, revision: _Revision) -> Plan:
        document = await asyncio.to_thread(self._converted_document, revision.files)
        arguments = revision.files, self._environment, self._folder, self._saved, document
        plan = await asyncio.to_thread(plan_of, *arguments)
        if plan.errors:
            raise plan.errors[0]
        revision.plan = plan
        return plan

    @property
    def _last_plan(self) -> Plan:
        """The plan whose state is in the node's folder."""
        return (self._accepted and self._accepted.plan) or self.plan

    async def _check(self, node: Node, content: GatewayFiles) -> GatewayCheck:
        try:
            document = await asyncio.to_thread(self._converted_document, content)
        except MeshfoldError as error:
            return GatewayCheck(errors=[str(error)[:REASON_CHARS_MAX]])
        return await check_revision(node, content, self._environment, self._folder, self._last_plan, document)

    def _earlier_than(self, plan: Plan) -> Plan | None:
        return None if plan is self._empty else self._empty

    def _refuse(self, error: MeshfoldError, plan: Plan) -> None:
        if (revision := self._revision_of(plan)) is not None:
            self._fail(revision, error)

    def _fail(self, revision: _Revision, error: MeshfoldError) -> None:
        now_s = asyncio.get_running_loop().time()
        if str(error) != str(revision.error):
            _log.error("revision %d of the gateway file cannot run: %s", revision.number, error)
        revision.error = error
        revision.failed_s = min(revision.failed_s, now_s)
        is_retried = isinstance(error, _TEMPORARY) or revision is self._accepted
        revision.retry_s = now_s + next(revision.delays) if is_retried else math.inf

    async def _follow(self, node: Node, installation: Installation, stop: asyncio.Event) -> None:
        received = asyncio.Event()
        self._running = self.revision
        await first_of(self._apply_revisions(node, installation, stop, received), self._sync(node, received))

    async def _sync(self, node: Node, received: asyncio.Event) -> NoReturn:
        """Report the state and fetch the newest revision, whenever either has changed."""
        changed = node.admin.revisions.changed
        delays = RETRY.delays()
        while True:
            changed.clear()
            self._reported = self._state()
            try:
                assignment = await node.admin.query(GATEWAY_SYNC, self._reported)
            except MeshfoldError:
                await wait_for_event(changed, next(delays))
                continue
            delays = RETRY.delays()
            self._is_assigned = assignment.is_assigned
            self._incoming = assignment.files
            received.set()
            await changed.wait()

    def _state(self) -> GatewayState:
        if (newest := self._newest) is None:
            return GatewayState()
        rejected = str(self.refusal or "")[:REASON_CHARS_MAX]
        runs_newest = newest is self._accepted and self._running == newest.number
        return GatewayState(self._running, newest.files.digest, rejected, runs_newest)

    async def _apply_revisions(
        self, node: Node, installation: Installation, stop: asyncio.Event, received: asyncio.Event
    ) -> None:
        revisions = node.admin.revisions
        while self._fallback is None and not stop.is_set():
            await self._accept(node.bridge.graph.problems)
            revisions.running = self._running
            self._report(node)
            if self._state() != self._reported:
                revisions.changed.set()
            received.clear()
            if (due := self._due(node)) is not None:
                await self._try(node, installation, due)
            else:
                is_settled = self._newest is self._on_disk and not (self._newest and self._newest.error)
                await first_of(
                    wait_for_event(stop, None), wait_for_event(received, None if is_settled else POLL_S)
                )

    async def _accept(self, problems: Problems) -> None:
        """Record and save the revision that runs."""
        running = self._revision_of(self.plan)
        if running is not None:
            running.error = None
            self._accepted = running
            save = partial(self._saved.save, b"", referenced_by(running.files), "", running.files)
            if running is not self._on_disk and await self._save(problems, save):
                self._on_disk = running
        self._running = self.revision

    def _due(self, node: Node) -> _Revision | None:
        """Return the revision to try now."""
        now_s = asyncio.get_running_loop().time()
        if (files := self._incoming) and not (self._newest and self._newest.files.digest == files.digest):
            self._newest = _Revision(files, now_s)
            self.refusal = None
        self._incoming = None
        capabilities = node.admin.revisions.capabilities
        for revision in (self._newest, self._accepted):
            if revision is None or revision.plan is self.plan:
                return None
            if self._awaits_policy(revision, node):
                continue
            is_denied = isinstance(revision.error, GrantDenied)
            if now_s >= revision.retry_s or (is_denied and revision.capabilities != capabilities):
                revision.capabilities = capabilities
                return revision
        return None

    def _awaits_policy(self, revision: _Revision, node: Node) -> bool:
        """The accepted revision needs no policy, because it runs until a newer one has started."""
        return revision is not self._accepted and not node.admin.revisions.is_in_force(revision.files)

    async def _try(self, node: Node, installation: Installation, revision: _Revision) -> None:
        before = self._last_plan
        try:
            if revision is not (accepted := self._accepted):
                await asyncio.to_thread(require_space, revision.files, self._saved)
            plan = await self._plan_of(revision)
            check_name(before, plan)
            if revision is not accepted and needs_new_node(self.plan, plan):
                # A restart interrupts the sources, so it should not be in vain.
                with contextlib.suppress(*UNREACHABLE):
                    await all_of(map(node.admin.revisions.dry_run, plan.written.values()))
            await self._switch(installation, plan)
        except MeshfoldError as error:
            self._fail(revision, error)

    def _report(self, node: Node) -> None:
        problems = node.bridge.graph.problems
        if converted := self._environment.converted:
            problems.report(
                "connections",
                f"the connections {', '.join(converted)} were converted from the allow list of 0.4",
                fix=f"review {self._node_folder / FOLDER / FILE}, and move its tables into the settings. Then"
                " delete that file and their entries in [allow], and restart the node",
                severity="warning",
            )
        newest = self._newest
        now_s = asyncio.get_running_loop().time()
        self.refusal = newest.error if newest else None
        is_overdue = newest and not newest.error and now_s >= newest.received_s + GRANTS_S
        if newest and is_overdue and self._awaits_policy(newest, node):
            self.refusal = FrameRejected("policy", "the policy does not assign these files to this node")
        is_recent = newest and now_s < newest.failed_s + GRANTS_S
        if is_recent and isinstance(self.refusal, GrantDenied):
            self.refusal = None
        runs = "nothing runs" if self._running is None else f"revision {self._running} runs"
        is_idle = self.refusal is not None and self._running is None
        problems.clear("gateway file" if is_idle else f"gateway file{REJECTED}")
        if newest and self.refusal:
            text = f"revision {newest.number} of the gateway file is rejected, and {runs}: {self.refusal}"
            problems.report(f"gateway file{REJECTED if is_idle else ''}", text)
        elif self._is_assigned is False:
            text = f"no role assigns a gateway file to {node.name}, and {runs}"
            fix = "add `gateway` to one of its roles in the rules"
            problems.report("gateway file", text, fix=fix, severity="warning")
        else:
            problems.clear("gateway file")
