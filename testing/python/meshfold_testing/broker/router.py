"""Subject-based message routing within one account.

A subscription belongs either to a client or to a service of the broker itself, such as a stream. Both receive
a message synchronously, within the call that publishes it.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgspec

from meshfold_testing.broker.subjects import PatternTree

__all__ = ("Packet", "Router", "Subscription")

#: Subjects whose subscriptions are remembered.
CACHED_MAX: Final = 4096


class Packet(NamedTuple):
    """A message as it is on the wire."""

    subject: bytes
    reply: bytes = b""
    #: the whole block, from `NATS/1.0` to the empty line
    headers: bytes = b""
    data: bytes = b""

    def header(self, name: bytes) -> bytes | None:
        """Return the value of a header, or None if there is none."""
        _, separator, rest = self.headers.partition(b"\r\n%b:" % name)
        return rest.partition(b"\r\n")[0].lstrip(b" ") if separator else None


@dataclass(slots=True, eq=False)
class Subscription:
    """Interest in a pattern."""

    pattern: bytes
    #: returns whether it took the message
    deliver: Callable[[Packet], bool]
    #: None for a service
    client: object = None


class Router:
    """Hands messages to the subscriptions that match."""

    def __init__(self) -> None:
        self._tree: PatternTree[Subscription] = PatternTree()
        self._cache: dict[bytes, list[Subscription]] = {}
        self._watchers: dict[bytes, list[Callable[[], None]]] = {}

    def add(self, subscription: Subscription) -> None:
        """Begin to deliver."""
        self._tree.add(subscription.pattern, subscription)
        self._changed(subscription.pattern)

    def remove(self, subscription: Subscription) -> None:
        """Stop delivering."""
        self._tree.remove(subscription.pattern, subscription)
        self._changed(subscription.pattern)

    def serve(self, pattern: bytes, handle: Callable[[Packet], None]) -> Subscription:
        """Add a service, and return its subscription."""

        def deliver(packet: Packet) -> bool:
            handle(packet)
            return True

        subscription = Subscription(pattern, deliver)
        self.add(subscription)
        return subscription

    def _changed(self, pattern: bytes) -> None:
        self._cache.clear()
        for watcher in self._watchers.get(pattern, ()):
            watcher()

    def watch(self, subject: bytes, watcher: Callable[[], None]) -> None:
        """Call `watcher` whenever a subscription to exactly this subject begins or ends."""
        self._watchers.setdefault(subject, []).append(watcher)

    def unwatch(self, subject: bytes, watcher: Callable[[], None]) -> None:
        """Undo `watch`."""
        self._watchers[subject].remove(watcher)
        if not self._watchers[subject]:
            del self._watchers[subject]

    def match(self, subject: bytes) -> list[Subscription]:
        """Return the subscriptions that match a subject."""
        subscriptions = self._cache.get(subject)
        if subscriptions is None:
            if len(self._cache) >= CACHED_MAX:
                self._cache.clear()
            subscriptions = self._cache[subject] = self._tree.match(subject)
        return subscriptions

    def publish(self, packet: Packet, *, skip: object = None) -> bool:
        """Deliver a message, except to the client `skip`. Return whether anybody took it."""
        taken = False
        for subscription in self.match(packet.subject):
            if skip is None or subscription.client is not skip:
                taken |= subscription.deliver(packet)
        return taken

    def push(self, inbox: bytes, packet: Packet) -> None:
        """Deliver a message of any subject to the clients that subscribe to `inbox`."""
        for subscription in self.match(inbox):
            if subscription.client is not None:
                subscription.deliver(packet)

    def answer(self, request: Packet, answer: object) -> None:
        """Publish a response as JSON, if the request wants one."""
        if request.reply:
            self.publish(Packet(request.reply, data=msgspec.json.encode(answer)))
