"""`Pipes`: reads the inputs and shares the outputs of the pipelines of `Node.pipe`.

A graph has one reader for each route, whatever number of pipelines use it. The readers begin in the next turn of the event loop. So
all pipelines that are installed together get the first stored event, and their saved state.

A reader whose events lead to outputs continues where it was after a restart. A pipeline without outputs needs all stored events. So if it
has an input in common with such a reader, it runs **apart**: in a graph of its own, with readers of its own.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from meshfold.core import Graph, Route
from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import WiringError
from meshfold.core.model.registry import Action
from meshfold.core.operators.ends import MovableOperator
from meshfold.mesh.live import Bridge
from meshfold.mesh.live.bridges import Bridges
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.member.trust import MeshTrust
from meshfold.mesh.node.failure_log import FailureLog
from meshfold.mesh.node.silence import has_history, is_read_time, tell_read_time
from meshfold.mesh.store.lazy_store import LazyStore
from meshfold.security.capability import pattern_overlap

__all__ = ("Pipes", "is_private")

#: The name under which the position in a durable input is saved.
READER: Final = "pipelines"
#: Seconds between two looks whether a pipeline was closed.
REMOVED_S: Final = 2.0


class _Input(NamedTuple):
    route: Route[Any]
    #: whether it continues after a restart if it is stored, because results are published
    resumes: bool


def is_private(route: Route[Any]) -> bool:
    """Return whether a route stays in its process."""
    return route.addr.layer in ("internal", "ephemeral")


class Pipes:
    """The ends of the pipelines of one node.

    :param share: shares a route, unless it is shared
    :param read: `Node.read`
    :param store: is loaded only if a pipeline has a durable input
    """

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        bridges: Bridges,
        scope: Scope,
        share: Callable[[Route[Any]], Bridge],
        share_in_cut: Callable[[Route[Any]], Bridge],
        read: Callable[[Route[Any]], Bridge],
        read_in_cut: Callable[[Route[Any], str], Bridge],
        store: LazyStore,
    ) -> None:
        self._me = me
        self._trust = trust
        self._bridges = bridges
        self._scope = scope
        self._share = share
        self._share_in_cut = share_in_cut
        self._read_route = read
        self._read_in_cut = read_in_cut
        self._store = store
        self._lock = threading.RLock()
        #: by address: the outputs, the durable inputs of pipelines with outputs, and the readers that save no position
        self._written: set[str] = set()
        self._resumed: dict[str, Route[Any]] = {}
        self._unsaved: dict[str, Bridge] = {}
        #: the pipelines whose inputs are not read yet, each with its own graph if it runs apart
        self._waiting: dict[MovableOperator, Graph | None] = {}

    def must_run_once(self, inputs: Sequence[Route[Any]], outputs: Sequence[Route[Any]]) -> bool:
        """Return whether each replica would publish the same results of a pipeline.

        :raises GrantDenied: if so, and this node may not read an input
        :raises WiringError: if so, and an input stays in this process
        """
        inputs = [route for route in inputs if not is_read_time(route)]
        private = [route for route in inputs if is_private(route)]
        is_own = len(private) == len(inputs) and self._written.isdisjoint(route.address for route in inputs)
        if is_own or all(map(is_private, outputs)):
            return False
        if private:
            raise WiringError(
                f"each replica has its own {private[0].text}, and would publish every result on {outputs[0].text}",
                fix="make it one pipeline whose inputs are routes of the mesh",
                item=private[0].text,
            )
        for route in inputs:
            self._trust.require(Action.META_READ, route)
        return True

    def connect(self, operator: MovableOperator) -> None:
        """Share the outputs of a pipeline now, and read its inputs soon. Raises as `Pipeline.into` of `Node.pipe`."""
        outputs = operator.outputs
        with self._lock:
            read = self._from_mesh(operator)
            resumed = dict(self._resumed)
            for route in read:
                self._trust.require(Action.META_READ, route)
                if outputs:
                    self._require_position(route)
                if outputs and has_history(route):
                    resumed[route.address] = route
            together = [other for other, graph in self._waiting.items() if graph is None]
            apart = [other for other in (*together, operator) if self._must_run_apart(other, resumed)]
            for route in outputs:
                if not is_private(route) and self._store.shared(route.address) is None:
                    (self._share_in_cut if has_history(route) else self._share)(route)
            self._written.update(route.address for route in outputs)
            self._resumed = resumed
            self._waiting[operator] = None
            for other in apart:
                graph = self._waiting[other] = Graph(name=self._me.name)
                other.move_to(graph)
            if resumed:
                unread = [route for route in resumed.values() if not self._bridges.is_read(route.address)]
                self._store.routes.committer.state.add_pipeline(unread)
        self._scope.call_soon_threadsafe(self._read)

    def note_written(self, route: Route[Any]) -> None:
        """Let pipelines use the events of a route as this node publishes them, because its cuts have them."""
        with self._lock:
            self._written.add(route.address)

    def _from_mesh(self, operator: MovableOperator) -> list[Route[Any]]:
        return [
            route for route in operator.inputs if not is_private(route) and route.address not in self._written
        ]

    def _must_run_apart(self, operator: MovableOperator, resumed: Mapping[str, Route[Any]]) -> bool:
        """Return whether a pipeline without outputs would miss stored events in the node's graph.

        :raises WiringError: if so, and it has an input that only that graph has
        """
        if operator.outputs or operator.is_removed:
            return False
        stored = [route for route in self._from_mesh(operator) if has_history(route)]
        common = [
            route
            for route in stored
            if any(pattern_overlap(route.addr.pattern, other.addr.pattern) for other in resumed.values())
        ]
        others = [route for route in operator.inputs if route not in stored and not is_read_time(route)]
        if common and others:
            raise WiringError(
                f"{operator.name} also reads {others[0].text}, so it would share the reader of {common[0].text} with a"
                " pipeline that ends with `into`, and miss the earlier events after a restart",
                fix="end both pipelines with `into`, or run one of them in another node",
                item=common[0].text,
            )
        return bool(common)

    def _require_position(self, route: Route[Any]) -> None:
        readers = (reader for reader in self._unsaved.values() if reader.state != "closed")
        if any(reader.route.addr.covers(route.addr) for reader in readers):
            raise WiringError(
                f"an earlier pipeline reads {route.text} from its beginning, so each run would publish all results again",
                fix="install the pipelines that end with `into` first, or all of them before the node is entered",
                item=route.text,
            )

    def _read(self) -> None:
        with self._lock:
            waiting = self._waiting
            self._waiting = {}
            if self._scope.closing:
                for graph in filter(None, waiting.values()):
                    graph.close()
                return
            self._read_together([operator for operator, graph in waiting.items() if graph is None])
            for operator, own_graph in waiting.items():
                if own_graph is not None:
                    self._run_apart(operator, own_graph)
                elif any(map(is_read_time, operator.inputs)):
                    readers = partial(self._readers_of, operator)
                    _keep_time(self._scope_of(operator), operator, self._me.graph, readers)

    def _read_together(self, operators: Sequence[MovableOperator]) -> None:
        waiting = [
            _Input(route, bool(operator.outputs))
            for operator in operators
            for route in self._from_mesh(operator)
        ]
        # A route with placeholders comes first, because its reader also brings the routes that match.
        waiting.sort(key=lambda wanted: (-len(wanted.route.placeholders), not wanted.resumes))
        for route, _ in waiting:
            if self._bridges.is_read(route.address):
                continue
            resumes = any(other.resumes and route.addr.covers(other.route.addr) for other in waiting)
            if has_history(route):
                self._read_stored(route, resumes)
            else:
                self._read_route(route)

    def _scope_of(self, operator: MovableOperator) -> Scope:
        """Return a scope that closes soon after a pipeline."""
        scope = self._scope.child(operator.name)

        def close_if_removed() -> None:
            if operator.is_removed:
                scope.close_soon()

        scope.every("looking for its end", REMOVED_S, close_if_removed, at_once=False)
        return scope

    def _run_apart(self, operator: MovableOperator, graph: Graph) -> None:
        scope = self._scope_of(operator)
        scope.defer(graph.close)
        FailureLog(self._me.name, graph).start(scope)
        stored = list(dict.fromkeys(filter(has_history, operator.inputs)))
        readers = [
            self._store.routes.replay(scope, route, graph)
            for route in stored
            if not any(other != route and other.addr.covers(route.addr) for other in stored)
        ]
        _keep_time(scope, operator, graph, lambda: readers)

    def _readers_of(self, operator: MovableOperator) -> list[object]:
        """Return the readers of the store on which a pipeline in the node's graph depends."""
        routes = list(operator.inputs)
        if any(route.address in self._written for route in routes):
            routes += self._resumed.values()
        patterns = list(self._bridges.stored_patterns.values())
        return [
            *(self._bridges.stored.get(route.address) for route in routes),
            *(reader for reader in patterns if any(reader.route.addr.covers(route.addr) for route in routes)),
        ]

    def _read_stored(self, route: Route[Any], resumes: bool) -> Bridge:
        if resumes:
            return self._read_in_cut(route, READER)
        self._unsaved[route.address] = self._read_route(route)
        return self._unsaved[route.address]


def _keep_time(
    scope: Scope, operator: MovableOperator, graph: Graph, readers: Callable[[], Sequence[object]]
) -> None:
    if routes := [route for route in operator.inputs if is_read_time(route)]:
        scope.spawn("telling the read time", tell_read_time(graph, routes, readers))
