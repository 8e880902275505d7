"""`Pipes`: reads the inputs and shares the outputs of the pipelines of `Node.pipe`.

A graph has one reader for each route, whatever number of pipelines use it. The readers begin in the next turn of the event loop. So
all pipelines that are installed together get the first stored event, and their saved state.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from meshfold.core import Route
from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import WiringError
from meshfold.core.model.registry import Action
from meshfold.core.model.route import Contract
from meshfold.mesh.live import Bridge
from meshfold.mesh.live.bridges import Bridges
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.member.trust import MeshTrust
from meshfold.mesh.node.work_outputs import WorkOutputs

__all__ = ("Pipes", "is_private")

#: The name under which the position in a durable input is saved.
READER: Final = "pipelines"


class _Input(NamedTuple):
    route: Route[Any]
    #: whether it continues after a restart if it is stored, because results are published
    resumes: bool


def is_private(route: Route[Any]) -> bool:
    """Return whether a route stays in its process."""
    return route.addr.layer in ("internal", "ephemeral")


def _has_history(route: Route[Any]) -> bool:
    return route.contract in ("at_least_once", "effectively_once")


class Pipes:
    """The ends of the pipelines of one node.

    :param share: shares a route with a contract, unless it is shared
    :param read: `Node.read`
    """

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        bridges: Bridges,
        work_outputs: WorkOutputs,
        scope: Scope,
        share: Callable[[Route[Any], Contract | None], Bridge],
        read: Callable[..., Bridge],
    ) -> None:
        self._me = me
        self._trust = trust
        self._bridges = bridges
        self._work_outputs = work_outputs
        self._scope = scope
        self._share = share
        self._read_route = read
        self._lock = threading.RLock()
        #: by address: the outputs, the inputs that are not read yet, and the readers that save no position
        self._written: set[str] = set()
        self._waiting: dict[str, _Input] = {}
        self._unsaved: dict[str, Bridge] = {}

    def must_run_once(self, inputs: Sequence[Route[Any]], outputs: Sequence[Route[Any]]) -> bool:
        """Return whether each replica would publish the same results of a pipeline.

        :raises GrantDenied: if so, and this node may not read an input
        :raises WiringError: if so, and an input stays in this process
        """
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

    def connect(self, inputs: Sequence[Route[Any]], outputs: Sequence[Route[Any]]) -> None:
        """Share the outputs of a pipeline now, and read its inputs soon. Raises as `Pipeline.into` of `Node.pipe`."""
        with self._lock:
            shared = [route for route in outputs if not is_private(route)]
            read = [route for route in inputs if not is_private(route) and route.address not in self._written]
            for route in read:
                self._trust.require(Action.META_READ, route)
                if outputs:
                    self._require_position(route)
            for route in shared:
                self._share(route, "effectively_once" if _has_history(route) else None)
            self._written.update(route.address for route in outputs)
            for route in read:
                known = self._waiting.get(route.address)
                if known is None or outputs:
                    self._waiting[route.address] = _Input(route, bool(outputs))
        self._scope.call_soon_threadsafe(self._read)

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
            # A route with placeholders comes first, because its reader also brings the routes that match.
            waiting = sorted(self._waiting.values(), key=lambda wanted: -len(wanted.route.placeholders))
            self._waiting = {}
            for route, _ in () if self._scope.closing else waiting:
                if route.address in self._written or self._bridges.is_read(route.address):
                    continue
                resumes = any(other.resumes and route.addr.covers(other.route.addr) for other in waiting)
                if _has_history(route):
                    self._read_stored(route, resumes)
                elif route.is_durable:
                    self._read_route(route)
                else:
                    self._work_outputs.read(route, partial(self._read_stored, route, resumes))

    def _read_stored(self, route: Route[Any], resumes: bool) -> Bridge:
        if resumes:
            return self._read_route(route, contract="effectively_once", name=READER)
        self._unsaved[route.address] = self._read_route(route, contract="at_least_once")
        return self._unsaved[route.address]
