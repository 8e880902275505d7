"""`NodeDevices`: the write bindings of a node's graph.

The state of a binding is published from the moment at which it is installed and its request route or its
state route is shared, in either order.
"""

import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from meshfold_core.concurrency.scope import Scope
from meshfold_core.graph import Graph
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.node.devices.parts import DeviceParts

if TYPE_CHECKING:
    from meshfold_core.writes.binding import Shadow
    from meshfold_mesh.node.devices.device_runner import DeviceRunner
    from meshfold_mesh.node.devices.state_publisher import StatePublisher

__all__ = ("NodeDevices",)


class _Device(msgspec.Struct, eq=False):
    graph: Graph
    shadow: Shadow[Any, Any]
    runners: list[DeviceRunner] = msgspec.field(default_factory=list["DeviceRunner"])
    publisher: StatePublisher | None = None


class _Running(NamedTuple):
    parts: DeviceParts
    #: The runners stop first, so that the records have the requests that they cut off.
    publishers: Scope
    runners: Scope


def _is_shared(parts: DeviceParts, request: Route[Any], state: Route[Any]) -> bool:
    server = parts.bridges.write_servers.get(request.address)
    return (server is not None and not server.closed) or parts.store.shared(state.address) is not None


class NodeDevices:
    """Implements `DeviceHost`. Thread-safe.

    :param graph: returns the graph, which refers to this object and must not be part of a cycle
    """

    def __init__(self, graph: Callable[[], Graph | None]) -> None:
        self._graph = graph
        self._lock = threading.RLock()
        #: by the addresses of their request routes and of their state routes
        self._devices: dict[str, _Device] = {}
        self._running: _Running | None = None

    def start(self, parts: DeviceParts, parent: Scope) -> None:
        """Run the devices until the scope closes."""
        scope = parent.child("devices")
        with self._lock:
            running = self._running = _Running(parts, scope.child("states"), scope.child("functions"))
            for device in dict.fromkeys(self._devices.values()):
                for runner in device.runners:
                    runner.start(parts, running.runners)
        scope.defer(self._stop)

    def _stop(self) -> None:
        self._running = None

    def add(self, shadow: Shadow[Any, Any]) -> None:
        """See `DeviceHost.add`. It raises the errors of `node.bridge.share`."""
        graph = self._graph()
        assert graph is not None
        routes = shadow.binding.request, shadow.binding.state
        device = _Device(graph, shadow)
        with self._lock:
            self._devices.update((route.address, device) for route in routes)
            if (running := self._running) and _is_shared(running.parts, *routes):
                self._publish_state(device)

    def remove(self, shadow: Shadow[Any, Any]) -> None:
        """See `DeviceHost.remove`."""
        with self._lock:
            if (device := self._devices.pop(shadow.binding.request.address, None)) is None:
                return
            self._devices.pop(shadow.binding.state.address, None)
        for runner in device.runners:
            runner.close()
        if device.publisher is not None:
            device.publisher.close()

    def run(self, shadow: Shadow[Any, Any], function: Callable[[Any], object]) -> DeviceRunner:
        """See `DeviceHost.run`."""
        from meshfold_mesh.node.devices.device_runner import DeviceRunner

        with self._lock:
            device = self._devices[shadow.binding.request.address]
            runner = DeviceRunner(device.graph, shadow, function)
            device.runners = [*(other for other in device.runners if other.is_open), runner]
            if running := self._running:
                runner.start(running.parts, running.runners)
        return runner

    def publish_state(self, route: Route[Any]) -> None:
        """Publish the state of a binding, if this is its request route or its state route.

        It raises the errors of `node.bridge.share`.
        """
        if (device := self._devices.get(route.address)) is not None:
            with self._lock:
                self._publish_state(device)

    def _publish_state(self, device: _Device) -> None:
        from meshfold_mesh.durable.options import ShareOptions
        from meshfold_mesh.node.devices.state_publisher import StatePublisher

        if (running := self._running) is None:
            return
        parts = running.parts
        binding = device.shadow.binding
        if parts.store.shared(binding.state.address) is None:
            # Its advice, `serves`, also allows the state route.
            parts.trust.require(Action.OWN, binding.request)
            parts.store.routes.share(
                binding.state, ShareOptions.of(binding.state), None, express=False, fence=None
            ).send_promptly()
        if device.publisher is None:
            device.publisher = StatePublisher(parts, running.publishers, device.shadow)
