"""Starts the versions of a gateway file on a node, and returns to the previous one if a version cannot run.

A new version is validated as a whole before anything is changed. A graph cannot change the schema of a route,
so such a change restarts the node within the same process.

Invariant: if a version cannot run, the previous version keeps running, and the node reports a problem. This
also holds across restarts, because every version that runs is saved in the node's folder.

The saved version starts only if the file is rejected. Otherwise the events that have waited would go through
a version that was replaced.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable

from meshfold_connectors.gateway.input_check import check_inputs
from meshfold_connectors.gateway.installation import Installation
from meshfold_connectors.gateway.outline import outline_of
from meshfold_connectors.gateway.plan import GatewayEnvironment, Plan
from meshfold_connectors.gateway.saved_version import SavedVersion, Version
from meshfold_core.concurrency.tasks import first_of
from meshfold_core.errors import MeshfoldError, SchemaMismatch
from meshfold_core.logs import get_logger
from meshfold_core.model.problems import Problems
from meshfold_core.schema.changes import StepBudget
from meshfold_core.schema.compatibility import check_successor
from meshfold_mesh.node import Node

__all__ = ("GatewayLifecycle", "check_local_schemas", "needs_new_node", "version_in")

_log = get_logger("meshfold.gateway")


class GatewayLifecycle(ABC):
    """A running gateway. Subclasses provide its versions.

    After `run` returns, call it again with a new node if `pop_restart_request` returns True.
    """

    #: the version that runs, once `run` has chosen one
    plan: Plan

    def __init__(self, environment: GatewayEnvironment) -> None:
        self._environment = environment
        #: the plan that has run before a change which needs a new node, until that change runs
        self._fallback: Plan | None = None
        #: why the newest version is not what runs
        self.refusal: MeshfoldError | None = None
        self._needs_restart = False
        #: called whenever a version has started
        self.on_start: Callable[[Plan], object] = lambda plan: None

    @abstractmethod
    async def _prepare(self, node: Node) -> None:
        """Choose the first `plan`, unless an earlier run has."""

    @abstractmethod
    def _earlier_than(self, plan: Plan) -> Plan | None:
        """Return the plan to run if this one cannot start, or None to give up. It runs in a thread."""

    @abstractmethod
    async def _follow(self, node: Node, installation: Installation, stop: asyncio.Event) -> None:
        """Apply new versions. Return at the stop, or when a change needs a new node."""

    @abstractmethod
    def _refuse(self, error: MeshfoldError, plan: Plan) -> None:
        """Record that a plan could not start."""

    def pop_restart_request(self) -> bool:
        """Return whether the last `run` ended to request a new node, and clear that request."""
        wants = self._needs_restart
        self._needs_restart = False
        return wants

    async def run(self, node: Node, stop: asyncio.Event) -> None:
        """Run the gateway on a dedicated node until `stop` is set.

        The gateway sets `stop` itself when a change requires a new node.

        :raises MeshfoldError: if neither its file nor a previously accepted version can start
        """
        await self._prepare(node)
        node.admin.show_gateway(lambda: outline_of(self.plan))
        installation = Installation(node)
        try:
            has_started = await self._start(installation)
            for pack in getattr(self._environment.packs, "used_unsigned", ()):
                node.admin.record_unsigned_pack(pack)
            if has_started:
                self.on_start(self.plan)
                await first_of(
                    self._follow(node, installation, stop), check_inputs(node, lambda: self.plan.inputs)
                )
        finally:
            await installation.stop()
        self._needs_restart = not stop.is_set()
        stop.set()

    async def _start(self, installation: Installation) -> bool:
        """Start the plan, or else the one before it. Return False if that needs a new node."""
        fallback = self._fallback
        self._fallback = None
        first = self.plan
        while True:
            plan = self.plan
            try:
                await installation.start(plan)
            except MeshfoldError as error:
                if plan is not first and isinstance(error, SchemaMismatch):
                    return False
                if (earlier := fallback or await asyncio.to_thread(self._earlier_than, plan)) is None:
                    raise
                self.plan = earlier
                fallback = None
                self._refuse(error, plan)
            else:
                return True
            if needs_new_node(plan, earlier):
                return False

    async def _switch(self, installation: Installation, plan: Plan) -> None:
        """Run another plan, or set `_fallback` if that needs a new node. After an error, nothing changes."""
        before = self.plan
        check_local_schemas(before, plan)
        try:
            if needs_new_node(before, plan):
                self._fallback = before
            else:
                await installation.change(before, plan)
        except SchemaMismatch:
            self._fallback = before
        self.plan = plan
        if self._fallback is None:
            self.on_start(plan)

    async def _save(self, problems: Problems, save: Callable[[], object]) -> bool:
        """Save the version that runs. A failure is a problem, and does not stop it."""
        try:
            await asyncio.to_thread(save)
        except (OSError, MeshfoldError) as error:
            text = f"{self.plan.file.name} runs, but cannot be saved for the next start: {error}"
            problems.report("saved gateway file", text, fix="check the node's folder; it is retried")
            return False
        problems.clear("saved gateway file")
        return True


def version_in(saved: SavedVersion) -> Version | None:
    """Return the saved version, if there is one that can be read."""
    try:
        return saved.load()
    except MeshfoldError as error:
        _log.error("%s", error)
        return None


def check_local_schemas(before: Plan, after: Plan) -> None:
    """Check the schemas of local routes as the voters check those of other routes.

    :raises SchemaMismatch: if one does not fit the events that the earlier version has stored
    """
    earlier = {route.address: route.schema for route in before.written.values() if route.local}
    for route in after.written.values():
        if route.local and (schema := earlier.get(route.address)) is not None:
            check_successor(route.text, route.schema.descriptor(), [schema.descriptor()], StepBudget())


def needs_new_node(before: Plan, after: Plan) -> bool:
    """Return whether a route is redeclared, or is no longer published by this node or by its actors.

    Both cases need a new node, which also sends what is left in the outboxes.
    """
    entries = {entry.address: entry for entry in before.document.routes.values()}
    is_changed = any(entries.get(entry.address, entry) != entry for entry in after.document.routes.values())
    is_kept = set(before.written.values()) <= set(after.written.values()) and before.outputs <= after.outputs
    return is_changed or not is_kept
