"""The publish and subscribe permissions of one connection.

They follow the rules of a real server, including the temporary permission to respond to a received request.
"""

import time
from dataclasses import dataclass
from typing import Final

from meshfold_testing.broker.claims import Claims, SubjectRule
from meshfold_testing.broker.router import Packet
from meshfold_testing.broker.subjects import PatternTree

__all__ = ("Permissions",)

#: Subjects for which a decision is remembered.
CACHED_MAX: Final = 1024
#: With more open requests than this, the expired ones are evicted.
REQUESTS_MAX: Final = 4096


def _tree(patterns: tuple[str, ...]) -> PatternTree[str]:
    tree: PatternTree[str] = PatternTree()
    for pattern in patterns:
        tree.add(pattern.encode(), pattern)
    return tree


class _SubjectFilter:
    def __init__(self, rule: SubjectRule, *, open_by_default: bool) -> None:
        self._allowed = None if open_by_default and not rule.allow else _tree(rule.allow)
        self._denied = _tree(rule.deny) if rule.deny else None
        self._cache: dict[bytes, bool] = {}

    def denies(self, subject: bytes) -> bool:
        return self._denied is not None and bool(self._denied.match(subject))

    def allows(self, subject: bytes) -> bool:
        allowed = self._cache.get(subject)
        if allowed is None:
            if len(self._cache) >= CACHED_MAX:
                self._cache.clear()
            listed = self._allowed is None or bool(self._allowed.match(subject))
            allowed = self._cache[subject] = listed and not self.denies(subject)
        return allowed


@dataclass(slots=True)
class _OpenRequest:
    answers_left: int
    until_ns: int


class Permissions:
    """The permissions of a login; without one, everything is allowed."""

    def __init__(self, login: Claims | None) -> None:
        self._responses = login.nats.resp if login else None
        self._publish = _SubjectFilter(
            login.nats.pub if login else SubjectRule(), open_by_default=not self._responses
        )
        self._subscribe = _SubjectFilter(login.nats.sub if login else SubjectRule(), open_by_default=True)
        self._requests: dict[bytes, _OpenRequest] = {}

    def may_subscribe(self, pattern: bytes) -> bool:
        """Whether the client may subscribe to a pattern."""
        return self._subscribe.allows(pattern)

    def may_publish(self, subject: bytes) -> bool:
        """Whether the client may publish a message. A response to a request is counted."""
        if self._publish.allows(subject):
            return True
        request = self._requests.get(subject)
        if request is None:
            return False
        request.answers_left -= 1
        if not request.answers_left:
            del self._requests[subject]
        return time.monotonic_ns() <= request.until_ns

    def admit(self, packet: Packet) -> bool:
        """Whether the client may get a message that it has subscribed.

        If so, it is now allowed to respond to it.
        """
        if self._subscribe.denies(packet.subject):
            return False
        if self._responses is not None and packet.reply:
            now_ns = time.monotonic_ns()
            if len(self._requests) > REQUESTS_MAX:
                self._requests = {
                    reply: request for reply, request in self._requests.items() if request.until_ns >= now_ns
                }
            self._requests[packet.reply] = _OpenRequest(
                self._responses.count, now_ns + self._responses.life_ns
            )
        return True
