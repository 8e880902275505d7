"""`CutState`: the state that cuts save of a node's operators, and when the operators get it back after a start.

The first reader or source restores it. The node's own events wait for neither, so a node that publishes on an input restores
its operators before the first such event.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from typing import Any, Final

from meshfold.core import Graph, Route
from meshfold.core.errors import MeshfoldError
from meshfold.mesh.store.blank_states import BlankStates
from meshfold.mesh.store.local_store import LocalStore
from meshfold.mesh.store.operator_states import OperatorStates
from meshfold.mesh.store.own_events import OWN_EVENTS_KEY, OwnEvents, Publisher

__all__ = ("CutState",)

STATE_KEY: Final = "operators"


class CutState:
    """That of one node. Any thread may add pipelines, readers and publishers."""

    def __init__(self, graph: Graph, store: LocalStore) -> None:
        self._store = store
        self.operators = OperatorStates(graph)
        self.blank = BlankStates(graph)
        self.own_events = OwnEvents(graph)
        self._is_loaded = False
        self._has_reader = False
        #: whether `restore` has succeeded. Until then, cuts have no state
        self.is_restored = False

    @property
    def is_starting(self) -> bool:
        """Whether cuts must wait for `restore`. Else the results of the node's own events would be stored again after a crash."""
        return self._has_reader and self.own_events.reach_operators and not self.is_restored

    async def load(self) -> None:
        """Read the state of the last cut, once.

        :raises MeshfoldError: as `LocalStore` and `OperatorStates.load`
        """
        if self._is_loaded:
            return
        state = await self._store.note(STATE_KEY)
        own_events = await self._store.note(OWN_EVENTS_KEY)
        if state is not None:
            self.operators.load(state)
        if own_events is not None:
            self.own_events.load(own_events)
        self._is_loaded = True

    def add_pipeline(self, inputs: Iterable[Route[Any]]) -> None:
        """Note that a pipeline was just installed, and that these routes are going to be read with `effectively_once`."""
        for route in inputs:
            self.own_events.add_input(route, has_earlier_events=False)
        if self.own_events.reach_operators:
            self._restore_early()

    def add_reader(self, route: Route[Any]) -> None:
        """Note that a route is read with `effectively_once`. Its reader has to call `restore`."""
        self._has_reader = True
        is_replaced = self.own_events.is_published(route) and self._restore_early()
        self.own_events.add_input(route, has_earlier_events=not is_replaced)

    def add_publisher(self, publisher: Publisher) -> None:
        """Note that this node is about to publish on a durable route."""
        self.own_events.add_publisher(publisher)
        if self.own_events.reach_operators:
            self._restore_early()

    def _restore_early(self) -> bool:
        """Return whether an operator has got a state. After an error, the reader tries again and reports it."""
        if not self.is_restored:
            with contextlib.suppress(MeshfoldError):
                self.blank.capture()
                return self.operators.restore()
        return False

    async def restore(self) -> list[str]:
        """Give the remaining operators their states, once. Return the names of the states that no operator has got.

        :raises MeshfoldError: as `load` and `OperatorStates.restore`
        """
        await self.load()
        self.blank.capture()
        self.operators.restore()
        self.is_restored = True
        return self.operators.drop_unused()

    def dump(self, meanwhile: Callable[[], object]) -> dict[str, bytes]:
        """Return the state as of one moment, for a cut. Takes and raises what `OperatorStates.dump` does."""

        def at_that_moment() -> None:
            meanwhile()
            self.own_events.capture()

        return {STATE_KEY: self.operators.dump(at_that_moment)}
