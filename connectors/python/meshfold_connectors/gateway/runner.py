"""Runs a gateway file from the disk of its machine, and reloads it when it changes.

At startup, the gateway tries the current file first, so that buffered events are not processed by an outdated
version.
"""

import asyncio
import dataclasses
import time
from functools import partial
from pathlib import Path
from typing import Final

from meshfold_actors.files.syntax import read_file
from meshfold_connectors.gateway.installation import Installation
from meshfold_connectors.gateway.lifecycle import GatewayLifecycle, version_in
from meshfold_connectors.gateway.plan import GatewayEnvironment, Plan
from meshfold_connectors.gateway.referenced_files import digest_of
from meshfold_connectors.gateway.saved_version import SavedVersion, Version
from meshfold_connectors.gateway.variables import uses_node_name
from meshfold_core.concurrency.problem_log import REJECTED
from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.errors import MeshfoldError, WiringError
from meshfold_core.logs import get_logger
from meshfold_mesh.node import Node
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.rules.verbs import SELF

__all__ = ("Gateway",)

#: The seconds between two checks of the metadata of the files. They are read only after a change. That is
#: applied only when two readings agree, so that a partially written file is never loaded.
CHECK_S: Final = 1.0
SETTLE_S: Final = 0.5
#: The coarsest resolution of the times of a file, which is that of FAT.
COARSE_NS: Final = 2 * 10**9

_Stamps = list[tuple[int, ...]]

_log = get_logger("meshfold.gateway")


class Gateway(GatewayLifecycle):
    """A running gateway file. It is validated at once, unless that needs the name of the node."""

    def __init__(self, file: Path, environment: GatewayEnvironment) -> None:
        super().__init__(environment)
        self._file = file
        #: the digest and the plan of the file as it was last read. The plan may have errors
        self._digest = b""
        self._present: Plan | None = None
        self._saved: SavedVersion | None = None
        #: a new name of the network that was rejected. The next start must reject it, too
        self._refused_name = ""
        #: whether this process has run the file itself, and not only its saved version
        self._has_run_file = False
        #: whether the file or the saved version cannot be read before `run`
        self.needs_node = uses_node_name(file, environment.variables)
        if not self.needs_node:
            self._load_first()

    def _load_first(self) -> None:
        try:
            self.plan = self._load()
        except MeshfoldError as error:
            self.refusal = error

    def _load(self) -> Plan:
        self._digest = digest_of(self._file)
        self._present = None
        plan = self._present = Plan(self._file, read_file(self._file), self._environment)
        if plan.errors:
            raise plan.errors[0]
        return plan

    async def _prepare(self, node: Node) -> None:
        self._environment = dataclasses.replace(self._environment, node=member_of(node.name))
        if self.needs_node:
            self.needs_node = False
            self.refusal = None
            await asyncio.to_thread(self._load_first)
        await asyncio.to_thread(self.choose_version, node.admin.folder)

    def choose_version(self, node_folder: Path) -> None:
        """Choose between the file and the version that is saved in the folder of the node.

        `run` calls this if it has not been called yet.

        :raises MeshfoldError: the first error of the file, if there is no saved version that may run
        """
        if self._saved is not None:
            return
        saved = SavedVersion(node_folder, self._file)
        version = version_in(saved)
        if version is not None and not self._environment.node and SELF.encode() in version.data:
            self.needs_node = True
            return
        is_renamed = (
            self.refusal is None and version is not None and version.refused_name == self.plan.network.name
        )
        plan = self._plan_of(version) if is_renamed or self.refusal is not None else None
        if plan is not None and version is not None:
            self._refuse(self.refusal or _renamed(plan, self.plan))
            self.plan = plan
            self._refused_name = version.refused_name
        elif self.refusal is not None:
            raise self.refusal
        self._saved = saved

    def _plan_of(self, version: Version | None) -> Plan | None:
        """Return the plan of a saved version, or None if it has an error, such as a withdrawn connection."""
        if version is None:
            return None
        try:
            plan = Plan(self._file, version.data, self._environment, copies=version.copies)
            if plan.errors:
                raise plan.errors[0]
        except MeshfoldError as error:
            _log.error("the saved version of %s cannot run either: %s", self._file, error)
            return None
        return plan

    def _refuse(self, error: MeshfoldError, plan: Plan | None = None) -> None:
        self.refusal = error
        _log.error("the change of %s is not applied: %s", self._file, error)

    def _earlier_than(self, plan: Plan) -> Plan | None:
        assert self._saved is not None
        if self.refusal is not None:
            return None
        version = version_in(self._saved)
        if version is not None and version.data == plan.data:
            named = plan.connector_files.digests | plan.actor_files.digests
            if all(named.get(path) == digest_of(copy) for path, copy in version.copies.items()):
                return None
        return self._plan_of(version)

    def _seen(self) -> dict[Path, bytes]:
        """Return the digests of the file and of those that it names, as they were last read."""
        plan = self._present
        named = {} if plan is None else plan.connector_files.digests | plan.actor_files.digests
        return named | {self._file: self._digest}

    def report_refusal(self, node: Node) -> None:
        """Update the problem of a rejected file. Call it before a node starts, so that it is never ready."""
        # An edit can reach all running gateways at once, which must not take them out of service.
        subject = "gateway file" if self._has_run_file else f"gateway file{REJECTED}"
        if self.refusal is None:
            node.bridge.graph.problems.clear(subject)
        else:
            text = f"the change of {self._file.name} is not applied, and the version before it runs"
            node.bridge.graph.problems.report(subject, f"{text}: {self.refusal}")

    async def _follow(self, node: Node, installation: Installation, stop: asyncio.Event) -> None:
        assert self._saved is not None
        problems = node.bridge.graph.problems
        last = self._seen()
        saved = None
        stamps = None
        while self._fallback is None:
            save = partial(self._saved.save, self.plan.data, self.plan.contents, self._refused_name)
            if saved != (self.plan, self._refused_name) and await self._save(problems, save):
                saved = self.plan, self._refused_name
            self.report_refusal(node)
            self._has_run_file |= self.refusal is None
            seen = self._seen()
            is_settled = last == seen and saved == (self.plan, self._refused_name)
            stamps = await _wait_for_change(node, list(seen), stamps if is_settled else None, stop)
            if stop.is_set():
                return
            present = await asyncio.to_thread(_digests_of, list(seen))
            if present == last != seen:
                try:
                    await self._apply(installation, await asyncio.to_thread(self._load))
                except MeshfoldError as error:
                    self._refuse(error)
            last = present

    async def _apply(self, installation: Installation, plan: Plan) -> None:
        if plan.network.name != self.plan.network.name:
            self._refused_name = plan.network.name
            raise _renamed(self.plan, plan)
        await self._switch(installation, plan)
        self.refusal = None
        self._refused_name = ""
        _log.info("the change of %s is applied", self._file)


async def _wait_for_change(
    node: Node, paths: list[Path], stamps: _Stamps | None, stop: asyncio.Event
) -> _Stamps | None:
    """Wait until the metadata of the files differs from `stamps`, or briefly without them.

    Return the metadata, or None if a further change might leave it as it is.
    """
    loop = asyncio.get_running_loop()
    while not await wait_for_event(
        stop, SETTLE_S if stamps is None else node.admin.next_tick(CHECK_S) - loop.time()
    ):
        if (present := _stamps_of(paths)) != stamps:
            is_recent = any(own and 0 <= time.time_ns() - own[0] < COARSE_NS for own in present)
            return None if is_recent else present
    return None


def _stamps_of(paths: list[Path]) -> _Stamps:
    stamps: _Stamps = []
    for path in paths:
        try:
            status = path.stat()
            stamps.append((status.st_ctime_ns, status.st_mtime_ns, status.st_size, status.st_ino))
        except OSError, ValueError:
            stamps.append(())
    return stamps


def _digests_of(paths: list[Path]) -> dict[Path, bytes]:
    return {path: digest_of(path) for path in paths}


def _renamed(before: Plan, after: Plan) -> WiringError:
    return WiringError(
        "the states of the actors are saved under the `name` of the network,"
        f' which has changed from "{before.network.name}"'
        f' to "{after.network.name}"',
        fix="undo the change. To start with empty state under a new name,"
        " stop the gateway before you change it",
        item="name",
    )
