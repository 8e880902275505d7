"""Runs a gateway file on a node, and reloads it when it changes.

A new version is validated as a whole before anything is changed, and unchanged connectors stay connected. All
actors run as one consumer, so new actors resume from the last checkpoint of the old ones while the sources
keep running. A graph cannot change the schema of a route, so such a change restarts the node within the same
process.

Invariant: if a version cannot run, the previous version keeps running, and the node reports a problem until
the file changes again. This also holds across restarts, because every version that runs is saved in the
node's folder. At startup, the gateway tries the current file first, so that buffered events are not processed
by an outdated version.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from meshfold_actors.files.syntax import read_file
from meshfold_connectors.gateway.input_check import check_inputs
from meshfold_connectors.gateway.plan import GatewayEnvironment, Plan, PlannedConnector
from meshfold_connectors.gateway.referenced_files import digest_of
from meshfold_connectors.gateway.saved_version import SavedVersion, Version
from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import Backoff, all_of, first_of, wait_for_event
from meshfold_core.errors import MeshfoldError, SchemaMismatch, TransportTimeout, WiringError
from meshfold_core.logs import get_logger
from meshfold_core.model.problems import Problems
from meshfold_mesh.consumers.consumer import Consumer
from meshfold_mesh.live import Bridge
from meshfold_mesh.node import Node

__all__ = ("Gateway",)

#: How often the file is polled, in seconds. A change is applied only when two polls agree, so that a
#: partially written file is never loaded.
POLL_S: Final = 0.5
#: Seconds that a start waits for the voters to accept the schemas of its routes.
READY_S: Final = 10.0
#: Seconds in which the actors have to be restored and started.
RESTORE_S: Final = 60.0

_log = get_logger("meshfold.gateway")


class _Installation:
    """What runs on one node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._actors: Consumer | None = None
        self._connectors: dict[str, tuple[PlannedConnector, Bridge | Consumer]] = {}
        self._api = Scope("gateway")
        self._api_identity: object = None

    async def start(self, plan: Plan) -> None:
        """Start a plan. After an error, none of its actors and connectors runs."""
        try:
            await self.share(plan)
            await self.start_actors(plan)
            self.start_connectors(plan)
            await self.serve(plan)
        except MeshfoldError:
            await self.stop()
            raise

    async def stop(self) -> None:
        """Stop the API, the connectors and the actors."""
        await self.serve(None)
        await self.stop_connectors({})
        await self.stop_actors()

    async def serve(self, plan: Plan | None) -> None:
        """Serve the HTTP API of a plan. A server whose settings and routes are unchanged keeps running."""
        identity = plan and (plan.document.api, plan.routes)
        if identity != self._api_identity:
            self._api_identity = identity
            await self._api.close()
            if plan is not None and plan.api is not None:
                self._api = Scope("gateway", self._node.graph.problems)
                serve = partial(_serve, self._node, plan, partial(self._api.clear, "api"))
                # A port that is in use must not stop the sources.
                self._api.retrying("api", serve, Backoff(0.25, 30.0), problem="the HTTP API has not started")

    async def share(self, plan: Plan) -> None:
        """Share the routes that the plan publishes on.

        Raises if the node may not, or the voters reject a schema.
        """
        shares = [self._node.share(route) for route in plan.written.values()]
        with contextlib.suppress(TransportTimeout):
            await all_of(share.ready(READY_S) for share in shares)

    async def start_actors(self, plan: Plan) -> None:
        """Start the consumer with the actors, from its last checkpoint.

        After an error, that checkpoint is as it was.
        """
        if not plan.has_consumer:
            return
        declare = self._node.pipeline(
            plan.consumer_name, retry=plan.retry, since=plan.since, failover=plan.failover, reset_state=True
        )
        self._actors = await asyncio.to_thread(declare, plan.install)
        try:
            await self._actors.ready(READY_S if plan.failover else RESTORE_S)
        except MeshfoldError as error:
            # With failover it waits for the mesh, which says nothing about this version.
            if not (plan.failover and isinstance(error, TransportTimeout)):
                await self.stop_actors()
                raise

    async def stop_actors(self) -> None:
        """Stop them, after a last checkpoint. The events of the sources wait on the disk."""
        actors = self._actors
        self._actors = None
        if actors is not None:
            await actors.close()

    async def stop_connectors(self, staying: dict[str, PlannedConnector]) -> None:
        """Close the connectors, except those that are the same in `staying`."""
        leaving = [
            name
            for name, (planned, _) in self._connectors.items()
            if name not in staying or staying[name].identity != planned.identity
        ]
        await all_of([self._connectors.pop(name)[1].close() for name in leaving])

    def start_connectors(self, plan: Plan) -> None:
        """Start those that do not run."""
        for name, planned in plan.connectors.items():
            if name in self._connectors:
                continue
            run: Bridge | Consumer
            if planned.kind == "source":
                run = self._node.source(name, planned.connector, into=planned.route, **planned.options)
            else:
                run = self._node.sink(name, planned.connector, of=planned.route, **planned.options)
            self._connectors[name] = planned, run

    async def change(self, before: Plan, after: Plan) -> None:
        """Switch from one plan to another. After an error, the first one runs again."""
        await self.share(after)
        has_new_files = await asyncio.to_thread(before.actor_files.have_changed)
        has_new_actors = has_new_files or _actors_of(before) != _actors_of(after)
        if has_new_actors:
            await self._replace_actors(before, after)
        try:
            await self.stop_connectors(after.connectors)
            self.start_connectors(after)
            await self.serve(after)
        except MeshfoldError:
            await self.stop_connectors(before.connectors)
            if has_new_actors:
                await self._replace_actors(after, before)
            self.start_connectors(before)
            raise
        if not has_new_actors:
            after.actor_files = before.actor_files

    async def _replace_actors(self, before: Plan, after: Plan) -> None:
        await self.stop_actors()
        try:
            await self.start_actors(after)
        except MeshfoldError:
            await self.start_actors(before)
            raise


async def _serve(node: Node, plan: Plan, on_started: Callable[[], None]) -> None:
    assert plan.api is not None
    async with plan.api.serving(node, plan.routes.values()):
        on_started()
        await asyncio.Event().wait()


def _actors_of(plan: Plan) -> object:
    return plan.network, plan.links, plan.routes, plan.retry, plan.since, plan.failover


class Gateway:
    """A running gateway file.

    After `run` returns, call it again with a new node if `pop_restart_request` returns True.
    """

    #: the version that runs, once `run` has chosen one
    plan: Plan

    def __init__(self, file: Path, environment: GatewayEnvironment) -> None:
        self._file = file
        self._environment = environment
        #: the digest and the plan of the file as it was last read. The plan may have errors
        self._digest = b""
        self._present: Plan | None = None
        self._saved: SavedVersion | None = None
        #: the plan that has run before a change which needs a new node, until that change runs
        self._fallback: Plan | None = None
        #: why the file is not what runs
        self.refusal: MeshfoldError | None = None
        #: a new name of the network that was rejected. The next start must reject it, too
        self._refused_name = ""
        self._needs_restart = False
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

    def choose_version(self, node_folder: Path) -> None:
        """Choose between the file and the version that is saved in the folder of the node.

        `run` calls this if it has not been called yet.

        :raises MeshfoldError: the first error of the file, if there is no saved version that may run
        """
        if self._saved is not None:
            return
        saved = SavedVersion(node_folder, self._file)
        version = _version_in(saved)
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
        """Return the plan of a saved version, or None if it has an error, such as a withdrawn permission."""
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

    def _refuse(self, error: MeshfoldError) -> None:
        self.refusal = error
        _log.error("the change of %s is not applied: %s", self._file, error)

    def pop_restart_request(self) -> bool:
        """Return whether the last `run` ended to request a new node, and clear that request."""
        wants = self._needs_restart
        self._needs_restart = False
        return wants

    async def run(self, node: Node, stop: asyncio.Event) -> None:
        """Run the gateway on a dedicated node until `stop` is set.

        The gateway sets `stop` itself when a change requires a new node.

        :raises MeshfoldError: if neither the file nor a previously accepted version can start
        """
        await asyncio.to_thread(self.choose_version, node.admin.folder)
        installation = _Installation(node)
        try:
            has_started = await self._start(installation)
            for pack in getattr(self._environment.packs, "used_unsigned", ()):
                node.admin.record_unsigned_pack(pack)
            if has_started:
                await first_of(
                    self._follow(node, installation, stop), check_inputs(node, lambda: self.plan.inputs)
                )
        finally:
            await installation.stop()
        self._needs_restart = not stop.is_set()
        stop.set()

    async def _start(self, installation: _Installation) -> bool:
        """Start the plan, or else the one before it. Return False if that needs a new node."""
        fallback = self._fallback
        self._fallback = None
        failed = self.plan
        try:
            await installation.start(failed)
        except MeshfoldError as error:
            if fallback is None and self.refusal is None:
                fallback = await asyncio.to_thread(self._earlier_than, failed)
            if fallback is None:
                raise
            self.plan = fallback
            self._refuse(error)
        else:
            return True
        if _changes_a_route(failed, fallback):
            return False
        try:
            await installation.start(fallback)
        except SchemaMismatch:
            return False
        return True

    def _earlier_than(self, plan: Plan) -> Plan | None:
        """Return the plan of the saved version, if that is another one."""
        assert self._saved is not None
        version = _version_in(self._saved)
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

    async def _follow(self, node: Node, installation: _Installation, stop: asyncio.Event) -> None:
        """Return at the stop, or when a change needs a new node."""
        problems = node.graph.problems
        last = self._seen()
        saved = None
        while self._fallback is None:
            if saved != (self.plan, self._refused_name) and await self._save(problems):
                saved = self.plan, self._refused_name
            if self.refusal is None:
                problems.clear("gateway file")
            else:
                text = f"the change of {self._file.name} is not applied, and the version before it runs"
                problems.report("gateway file", f"{text}: {self.refusal}")
            if await wait_for_event(stop, POLL_S):
                return
            seen = self._seen()
            present = await asyncio.to_thread(_digests_of, list(seen))
            if present == last != seen:
                try:
                    await self._apply(installation, await asyncio.to_thread(self._load))
                except MeshfoldError as error:
                    self._refuse(error)
            last = present

    async def _save(self, problems: Problems) -> bool:
        """Save the version that runs. A failure is a problem, and does not stop it."""
        assert self._saved is not None
        try:
            await asyncio.to_thread(self._saved.save, self.plan.data, self.plan.contents, self._refused_name)
        except (OSError, MeshfoldError) as error:
            text = f"{self._file.name} runs, but cannot be saved for the next start: {error}"
            problems.report("saved gateway file", text, fix="check the node's folder; it is retried")
            return False
        problems.clear("saved gateway file")
        return True

    async def _apply(self, installation: _Installation, plan: Plan) -> None:
        before = self.plan
        if plan.network.name != before.network.name:
            self._refused_name = plan.network.name
            raise _renamed(before, plan)
        try:
            if _changes_a_route(before, plan):
                self._fallback = before
            else:
                await installation.change(before, plan)
        except SchemaMismatch:
            self._fallback = before
        self.plan = plan
        self.refusal = None
        self._refused_name = ""
        _log.info("the change of %s is applied", self._file)


def _version_in(saved: SavedVersion) -> Version | None:
    try:
        return saved.load()
    except MeshfoldError as error:
        _log.error("%s", error)
        return None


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


def _changes_a_route(before: Plan, after: Plan) -> bool:
    """Return whether a route is redeclared, or is no longer published by this node or by its actors.

    Both cases need a new node, which also sends what is left in the outboxes.
    """
    entries = {entry.address: entry for entry in before.document.routes.values()}
    is_changed = any(entries.get(entry.address, entry) != entry for entry in after.document.routes.values())
    is_kept = set(before.written.values()) <= set(after.written.values()) and before.outputs <= after.outputs
    return is_changed or not is_kept
