"""`NodePlacement`: runs the part of a network that belongs to one node, and bridges its connections to other nodes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Sequence
from typing import TYPE_CHECKING, Any, Final, Literal

from meshfold.core import Route
from meshfold.core.actors.streams.frames import FRAMES
from meshfold.core.durations import Duration
from meshfold.core.errors import WiringError
from meshfold.core.model.policy import CREDIT_CLASSES, FlowPolicy
from meshfold.core.model.registry import Action
from meshfold.mesh.base.reply import Reply
from meshfold.mesh.live import Bridge
from meshfold.mesh.node.node import Node
from meshfold.mesh.store.window import ReaderWindow

if TYPE_CHECKING:
    from meshfold.core import Graph
    from meshfold.core.actors.spec import Crossing, Note

__all__ = ("NodePlacement",)

#: Seconds that a start waits until the broker takes the events of an output.
READY_S: Final = 60.0


class NodePlacement:
    """Places a network on a node: `Network(node.graph, name, placement=NodePlacement(node))`. Use one for each network.

    The node runs the actors that were added with its name as `on`, and those without `on`. It shares each output that is
    connected to another node, and reads each such output of the others. Without the grants for that, `Network.start` raises
    `GrantDenied`. Starting, editing and stopping wait for the node, so in its event loop use `asyncio.to_thread`.

    :param contract: of connections between nodes that are not lossy. With `effectively_once` the broker stores their events, and
        the node saves its positions, the states of the actors and their results in one transaction. With `at_most_once` nothing
        is stored. Lossy connections are always `at_most_once`
    :param capacity: with `effectively_once`, an output waits while a reader lacks so many of its events, or 64 frames of byte
        streams. They stay in memory meanwhile. Connections with `durable=True` do not wait for their reader
    :param keep: how long the broker keeps events, and `keep_bytes` how much of each output, as for `route`
    :raises WiringError: for another contract, or a capacity below 1
    """

    def __init__(
        self,
        node: Node,
        *,
        contract: Literal["effectively_once", "at_most_once"] = "effectively_once",
        capacity: int = 4096,
        keep: Duration | None = None,
        keep_bytes: int | None = None,
    ) -> None:
        if contract not in ("effectively_once", "at_most_once"):
            raise WiringError(
                f"a network cannot have the contract {contract!r}",
                fix="use effectively_once or at_most_once",
                item="contract",
            )
        if type(capacity) is not int or capacity < 1:
            raise WiringError(
                f"a placement cannot have the capacity {capacity!r}", fix="use an int from 1", item="capacity"
            )
        self._capacity = capacity
        #: the windows by route and reading node, and those that the network needs
        self._windows: dict[tuple[Route[Any], str], ReaderWindow] = {}
        self._limited: set[tuple[Route[Any], str]] = set()
        self._node = node
        self._keep = keep
        self._keep_bytes = keep_bytes
        self._durable = contract == "effectively_once"
        #: the open bridges by route, direction (True: it leaves) and whether it may lose events
        self._bridges: dict[tuple[Route[Any], bool, bool], Bridge] = {}
        self._wanted: list[tuple[Route[Any], bool, bool]] = []
        self._network = ""
        #: whether the cuts of the node have the actors, and whether these have newer states than the disk
        self._saves = self._ran = False

    @property
    def bridges(self) -> list[Bridge]:
        """The open bridges, with their counters."""
        return list(self._bridges.values())

    def runs_here(self, on: str | None) -> bool:
        """Return whether an actor runs on this node."""
        return on in (None, self._node.name)

    def check(self, graph: Graph, network: str, crossings: Sequence[Crossing], stored: bool) -> None:
        """See `Placement.check`."""
        host = self._node.network_host
        self._network = network
        self._require_outside()
        if graph is not self._node.graph:
            raise WiringError(
                f"the network is not in the graph of {self._node.name}", fix="pass node.graph", item="graph"
            )
        waiting = _waiting(crossings)
        for crossing in crossings:
            for action in (Action.OWN,) if crossing.leaves else (Action.META_READ, Action.PAYLOAD_OPEN):
                host.require(action, crossing.route)
            if stored and self._durable and not crossing.lossy:
                raise WiringError(
                    f"{crossing.route.text} is effectively_once, so the node saves the states of the actors",
                    fix='leave out the store, or use contract="at_most_once"',
                    item="store",
                )
            if crossing.durable and not (self._durable or stored or crossing.leaves):
                raise WiringError(
                    f"a connection from {crossing.route.text} is durable",
                    fix='give the network a store=, or use contract="effectively_once"',
                    item="store",
                )
            if crossing.durable and self._durable and (crossing.route, crossing.reader) in waiting:
                raise WiringError(
                    f"{crossing.reader} reads {crossing.route.text} once for all its connections",
                    fix="make all of them durable, or none",
                    item="durable",
                )

    def prepare(self, crossings: Sequence[Crossing]) -> None:
        """See `Placement.prepare`."""
        lossless = {crossing.route for crossing in crossings if not crossing.lossy}
        self._wanted = list(
            dict.fromkeys(
                (crossing.route, crossing.leaves, crossing.route not in lossless) for crossing in crossings
            )
        )
        self._limited = _waiting([crossing for crossing in crossings if crossing.leaves and self._durable])
        routes = {r for r, _, _ in self._wanted}
        self._close(lambda r, leaves: not leaves or r in routes)
        new = [key for key in self._wanted if key[1] and key not in self._bridges]
        for key in new:
            self._bridges[key] = self._share(key[0], lossy=key[2])
            # A reader that starts again would process the last event a second time.
            self._node.network_host.withhold_retained(key[0])
        for key in new:
            self._bridges[key].ready(READY_S).result()
        for r, reader in self._limited - self._windows.keys():
            most = self._capacity
            if r.schema.id == FRAMES.id:
                most = min(most, CREDIT_CLASSES["bulk_payload"].envelopes)
            self._windows[r, reader] = self._node.network_host.window(
                self._bridges[r, True, False], reader, most
            )

    def save(self) -> None:
        """See `Placement.save`."""
        saves = self._saves
        self._saves = False
        if saves and self._connected():
            # A result that is saved as waiting must not be sent afterwards.
            for window in self._windows.values():
                self._wait(window.freeze())
            self._wait(self._node.network_host.detach(self._network))

    def restore(self, note: Note) -> None:
        """See `Placement.restore`."""
        if self._durable and not self._saves and not all(lossy for _, _, lossy in self._wanted):
            self._wait(self._node.network_host.attach(self._network, note, restore=not self._ran))
            self._saves = True
        self._ran = True

    def open(self) -> None:
        """See `Placement.open`."""
        self._close(lambda r, leaves: True)
        for r, leaves, lossy in self._wanted:
            if (r, leaves, lossy) not in self._bridges:
                self._bridges[r, leaves, lossy] = self._read(r, lossy)

    def _share(self, r: Route[Any], lossy: bool) -> Bridge:
        if lossy:
            return self._node.share(r, flow=FlowPolicy(backpressure="isolate", overflow="drop_oldest"))
        # Frames are large, so only a few may wait for the network.
        flow = FlowPolicy("propagate", "bulk_payload" if r.schema.id == FRAMES.id else None, overflow="block")
        if not self._durable:
            return self._node.share(r, flow=flow)
        return self._node.network_host.share_in_cut(self._stored(r), flow)

    def _stored(self, r: Route[Any]) -> Route[Any]:
        return r.with_options(keep="7d" if self._keep is None else self._keep, keep_bytes=self._keep_bytes)

    def _read(self, r: Route[Any], lossy: bool) -> Bridge:
        if lossy or not self._durable:
            return self._node.read(r)
        return self._node.network_host.read_in_cut(self._stored(r), "network")

    def _close(self, now: Callable[[Route[Any], bool], bool]) -> None:
        """Close some of the bridges that are no longer wanted. A node that has stopped has closed them itself."""
        if self._connected():
            self._require_outside()
        for r, reader in self._windows.keys() - self._limited:
            if now(r, True):
                window = self._windows.pop((r, reader))
                if self._connected():
                    self._wait(window.freeze())
                    window.close()
        gone = [
            self._bridges.pop(key) for key in list(self._bridges) if key not in self._wanted and now(*key[:2])
        ]
        for reply in [bridge.close() for bridge in gone if self._connected()]:
            reply.result()

    def _connected(self) -> bool:
        with contextlib.suppress(WiringError):
            return not self._node.network_host.loop.is_closed()
        return False

    def _wait(self, work: Coroutine[Any, Any, object]) -> None:
        Reply(work, self._node.network_host.loop).result()

    def _require_outside(self) -> None:
        with contextlib.suppress(RuntimeError):
            if asyncio.get_running_loop() is self._node.network_host.loop:
                raise WiringError(
                    "the network would block the event loop of its node",
                    fix="use `await asyncio.to_thread(net.start)`, and the same for edits and close",
                    item="placement",
                )


def _waiting(crossings: Sequence[Crossing]) -> set[tuple[Route[Any], str]]:
    """Return the route and the reading node of the crossings whose sender waits for the reader."""
    return {
        (crossing.route, crossing.reader)
        for crossing in crossings
        if crossing.reader and not crossing.lossy and not crossing.durable
    }
