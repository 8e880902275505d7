"""`MatchingBridge`: reads a live route with placeholders.

The bridge has one subscription for all matching routes, and its heartbeats list only the route with
placeholders. The voters introduce it to each producer before that producer sends its first frame. The
producer's first tally then creates a `MatchedBridge`, which verifies and counts the frames of one route like
any other bridge. The graph forwards those events to the route with placeholders.

Invariant: a bridge is created only for a route whose owner has presented a grant for it. Frames alone never
create one.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Literal, NamedTuple

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_core.ports.transport import Message, Subscribed
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.live.audience import Announcer
from meshfold_mesh.live.base import Subscriber
from meshfold_mesh.live.incoming import IncomingBridge
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.route_claims import RouteUse
from meshfold_mesh.protocol.paging import ROUTES_MAX

__all__ = ("MatchedBridge", "MatchingBridge")

#: Limits on the frames that arrive before the first tally of their route: count, bytes and age.
EARLY_FRAMES_MAX: Final = 1024
EARLY_BYTES_MAX: Final = 4 * 1024 * 1024
EARLY_MS_MAX: Final = 5_000


class _SharedSubscription(NamedTuple):
    """The subscription of a `MatchingBridge`, which the bridge of one route must not close.

    Implements `Subscribed`.
    """

    whole: Subscribed
    #: When the subscription started, by the monotonic clock.
    since_ms: int

    @property
    def subject(self) -> str:
        return self.whole.subject

    def behind(self, call: Callable[[], None]) -> None:
        self.whole.behind(call)

    async def close(self) -> None:
        pass


class MatchedBridge(IncomingBridge):
    """Reads one matching route.

    It receives its frames from a `MatchingBridge`, and is not listed in heartbeats.
    """

    def join(self, subscription: _SharedSubscription) -> None:
        """Use an existing subscription."""
        self._subscription = subscription
        self._subscribed_ms = subscription.since_ms
        self._catch_up.subscribed()

    async def _subscribe(self, policy_sync: PolicySync) -> None:
        pass

    def take(self, message: Message) -> None:
        """Handle a frame."""
        self._on_arrival(message)


class _EarlyFrames:
    """The newest frames of routes without a bridge.

    If one is dropped, its bridge later counts its events as lost.
    """

    def __init__(self, clock: HybridClock) -> None:
        self._clock = clock
        self._frames: dict[str, list[tuple[int, Message]]] = {}
        self._count = 0
        self._size_bytes = 0

    def add(self, address: str, message: Message) -> None:
        self._frames.setdefault(address, []).append((self._clock.mono_ms(), message))
        self._count += 1
        self._size_bytes += len(message.data) + len(message.subject)
        while self._count > EARLY_FRAMES_MAX or self._size_bytes > EARLY_BYTES_MAX:
            self.pop(next(iter(self._frames)))

    def pop(self, address: str) -> list[Message]:
        frames = self._frames.pop(address, [])
        self._count -= len(frames)
        self._size_bytes -= sum(len(message.data) + len(message.subject) for _, message in frames)
        return [message for at_ms, message in frames if self._clock.mono_ms() - at_ms <= EARLY_MS_MAX]


class MatchingBridge(Subscriber):
    """Reads all matching routes, including those that appear later.

    It is ready once the voters know about it, whether or not a producer exists.

    :param create: creates the bridge of one route in a scope, and registers it with the node
    :param on_change: called when this bridge starts reading and when it stops
    """

    def __init__(
        self,
        clock: HybridClock,
        connection: BrokerConnection,
        scope: Scope,
        route: Route[Any],
        *,
        form: Literal["d", "m"],
        policy_sync: PolicySync,
        announcer: Announcer,
        create: Callable[[Scope, Route[Any]], MatchedBridge],
        on_change: Callable[[], None],
    ) -> None:
        super().__init__(route, scope)
        self._clock = clock
        self._connection = connection
        self._form: Literal["d", "m"] = form
        #: how heartbeats name this bridge
        self.use = str(RouteUse(form, route.address))
        self._create = create
        self._on_change = on_change
        self._routes = RouteFinder([route])
        self._matched: dict[str, MatchedBridge] = {}
        self._early = _EarlyFrames(clock)
        self._subscription: _SharedSubscription | None = None
        self._children = self._scope.child("routes")
        self._scope.defer(self._close)
        self._scope.spawn_threadsafe("subscribing", partial(self._subscribe, policy_sync, announcer))

    @property
    def listens(self) -> bool:
        """Whether it gets the frames of all routes that match."""
        return self._subscription is not None

    async def _subscribe(self, policy_sync: PolicySync, announcer: Announcer) -> None:
        await policy_sync.wait_until_online()
        await self._connection.wait_for_login()
        subject = self._connection.subjects.pattern(self._form, self.route.addr.pattern, own_site=False)
        subscription = await self._connection.subscribe_with_retry(subject, self._on_arrival)
        self._subscription = _SharedSubscription(subscription, self._clock.mono_ms())
        self._on_change()
        await announcer.announced(self.use)
        self._become_ready()

    def _on_arrival(self, message: Message) -> None:
        # The address follows mesh, class and site. The bridge checks the whole subject.
        address = message.subject.split(".", 4)[-1]
        bridge = self._matched.get(address)
        if bridge is None or bridge.state == "closed":
            self._early.add(address, message)
        else:
            bridge.take(message)

    def offer(self, address: str) -> bool:
        """Start reading a shared route that this node does not read yet. Return whether it matches."""
        route = self._routes.get(address)
        if route is None or route.placeholders or self._subscription is None:
            return False
        if address not in self._matched and len(self._matched) >= ROUTES_MAX:
            what = (
                f"more than {ROUTES_MAX} routes have matched {self.route.text}, so {route.text} is not read"
            )
            self._scope.report("routes", f"{what}: restart this node to drop the routes that no longer exist")
            return False
        try:
            bridge = self._matched[address] = self._create(self._children, route)
        except MeshfoldError as error:
            self._scope.report("matching", f"{route.text} is not read: {error}")
            return False
        bridge.join(self._subscription)
        for message in self._early.pop(address):
            bridge.take(message)
        return True

    def _why_not_ready(self) -> str:
        return "check with `meshfold status` that the broker and the voters are running"

    @property
    def counters(self) -> dict[str, Any]:
        """The number of matching `routes`, and their total `frames`, `delivered`, `dropped` and `held`."""
        each = [bridge.counters for bridge in list(self._matched.values())]
        dropped = Counter[str]()
        for counters in each:
            dropped.update(counters["dropped"])
        sums = {name: sum(counters[name] for counters in each) for name in ("frames", "delivered", "held")}
        return {"routes": len(each), "dropped": dict(dropped)} | sums

    async def _close(self) -> None:
        subscription = self._subscription
        self._subscription = None
        self._become_closed()
        self._on_change()
        if subscription is not None:
            await subscription.whole.close()
