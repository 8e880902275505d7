"""Compares the routes that a node reads with their declarations.

It reports a problem if the node reads a durable route as a live one, or a live route as a durable one. It
warns of a consumer whose input nothing declares, or is retained for less time than the consumer declares.

The node looks up the declaration of each route that it starts to read. It repeats the query only while the
route has no declaration or one of these problems, so a mesh without a mismatch has no ongoing cost.
"""

import asyncio
import math
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

import msgspec

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.durations import to_seconds
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.address import Address
from meshfold_core.model.problems import Problems
from meshfold_core.model.route import Route
from meshfold_mesh.connectors.followed_schema import DEFAULT_RETENTION, SchemalessRoute
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.declarations import (
    DECLARATION_FIND,
    DeclaredRoute,
    FindDeclaration,
    LookedUpRoute,
)
from meshfold_mesh.rpc.voter_client import VoterClient

__all__ = ("DeclarationCheck",)

#: Seconds between two rounds of queries. The interval doubles, and a new route resets it.
PAUSE_S_MIN: Final = 2.0
PAUSE_S_MAX: Final = 30.0
#: Maximum number of routes that are queried in one round.
ROUND_MAX: Final = 16
#: Seconds that a producer has to start, before an input without a declaration causes a warning.
UNDECLARED_S: Final = 45.0
_LOCAL_FIX: Final = (
    "compare its name with `meshfold route ls`, use at_site for a route of another site,"
    " or have its producer call node.bridge.share"
)
_SITE_FIX: Final = (
    "compare the site with `meshfold link ls`, and check that the route is durable and in `sends` there;"
    " if it only has no events yet, name it in `accepts`"
)


class _Consumer(NamedTuple):
    #: the input as this consumer declares it
    route: Route[Any]
    is_closed: Callable[[], bool]


class _Pending(msgspec.Struct):
    route: Route[Any]
    since_s: float
    #: of its reader. None if its durability is not checked
    is_closed: Callable[[], bool] | None = None
    #: by name
    consumers: dict[str, _Consumer] = msgspec.field(default_factory=dict[str, _Consumer])


class DeclarationCheck:
    """Checks the routes of one node, as the module docstring describes."""

    def __init__(self, me: ThisNode, scope: Scope, voters: VoterClient, problems: Problems) -> None:
        self._me = me
        self._problems = problems
        self._scope = scope
        self._voters = voters
        #: Keyed by address and whether the route is declared as durable, in round-robin order.
        self._pending: dict[tuple[str, bool], _Pending] = {}
        self._added = asyncio.Event()
        self._is_running = False

    def add(self, route: Route[Any], is_closed: Callable[[], bool]) -> None:
        """Check the durability of a route until the result is final or its reader is closed. Thread-safe."""
        if route.addr.site is None and self._applies_to(route):
            self._scope.call_soon_threadsafe(partial(self._add, route, None, is_closed))

    def add_consumer(self, name: str, inputs: Iterable[Route[Any]], is_closed: Callable[[], bool]) -> None:
        """Check the inputs of a consumer until they are declared to fit it, or it is closed. Thread-safe."""
        for route in filter(self._applies_to, inputs):
            self._scope.call_soon_threadsafe(partial(self._add, route, name, is_closed))

    def _applies_to(self, route: Route[Any]) -> bool:
        is_declared = route.addr.layer not in ("internal", "ephemeral") and not route.local
        return route.addr.plane == "read" and is_declared and not self._me.quiet

    def _add(self, route: Route[Any], consumer: str | None, is_closed: Callable[[], bool]) -> None:
        key = route.address, route.is_durable
        pending = self._pending.setdefault(key, _Pending(route, self._scope.loop.time()))
        if consumer is None:
            pending.is_closed = is_closed
        else:
            pending.consumers[consumer] = _Consumer(route, is_closed)
        self._added.set()
        if not self._is_running:
            self._is_running = True
            self._scope.spawn("querying the voters", self._run())

    async def _run(self) -> None:
        pause_s = PAUSE_S_MIN
        while self._pending:
            is_new = await wait_for_event(self._added, pause_s - PAUSE_S_MIN)
            await asyncio.sleep(PAUSE_S_MIN)
            self._added.clear()
            pause_s = PAUSE_S_MIN if is_new else min(2 * pause_s, PAUSE_S_MAX)
            for key, pending in list(islice(self._pending.items(), ROUND_MAX)):
                try:
                    is_final = await self._check(pending)
                except MeshfoldError:
                    # Other components report missing voters and grants.
                    is_final = False
                del self._pending[key]
                if not is_final:
                    self._pending[key] = pending
        self._is_running = False

    async def _check(self, pending: _Pending) -> bool:
        """Report or clear the problem of a route. Return whether the result is final."""
        route = pending.route
        subject = f"{route.text} {'durable' if route.is_durable else 'live'}"
        for name in [name for name, consumer in pending.consumers.items() if consumer.is_closed()]:
            del pending.consumers[name]
            self._problems.clear(_subject(name, route))
        is_read = pending.is_closed is not None and not pending.is_closed()
        if not is_read and not pending.consumers:
            self._scope.clear(subject)
            return True
        is_overdue = bool(pending.consumers) and self._scope.loop.time() - pending.since_s >= UNDECLARED_S
        lookup = await self._voters.ask_once(DECLARATION_FIND, FindDeclaration(route.address, is_overdue))
        declared = lookup.declared
        is_undeclared = is_overdue and declared is None and not lookup.is_expected
        has_warned = self._warn(pending, declared, is_undeclared=is_undeclared)
        if declared is None or not is_read or (declared.storage != "live") == route.is_durable:
            self._scope.clear(subject)
            return declared is not None and not has_warned
        if route.is_durable:
            what = f"{route.text} is read as a durable route, but {declared.declared_by} declares it as live"
            self._scope.report(subject, f"{what}: declare it with retention= in both programs")
        else:
            option = "latest=True" if declared.storage == "latest" else "retention="
            what = f"{route.text} is durable, but this node reads it as a live route, which loses events"
            self._scope.report(subject, f"{what}: declare it with {option}")
        return False

    def _warn(self, pending: _Pending, declared: DeclaredRoute | None, *, is_undeclared: bool) -> bool:
        """Report or clear the warning of each consumer. Return whether there is any."""
        has_warned = False
        route = pending.route
        # A live consumer also receives what the program publishes in the node's own graph.
        is_missing = is_undeclared and (route.is_durable or not self._me.graph.flow.published(route))
        for name, consumer in pending.consumers.items():
            if is_missing:
                text = f"the consumer {name} reads {route.text}, which no node, rule or link declares"
                fix = _LOCAL_FIX if route.addr.site is None else _SITE_FIX
            elif declared is not None and (retained := _shorter_retention(consumer.route, declared)):
                wanted = consumer.route.retention
                short = Address.parse(declared.address).short
                text = (
                    f'the consumer {name} declares {route.text} with retention="{wanted}", but'
                    f" {declared.declared_by} has declared that {short} is retained {retained}"
                )
                fix = (
                    "declare the same retention in both, or run"
                    f" `meshfold route retention {short} --for {wanted}`"
                )
            else:
                self._problems.clear(_subject(name, route))
                continue
            self._problems.report(_subject(name, route), text, fix=fix, severity="warning")
            has_warned = True
        return has_warned


def _shorter_retention(route: Route[Any], declared: DeclaredRoute) -> str:
    """Describe the retention in force if a reader declares a longer one, and no operator has chosen it."""
    if route.retention is None or declared.retention is None or declared.is_pinned:
        return ""
    if isinstance(route, LookedUpRoute) or (
        isinstance(route, SchemalessRoute) and route.retention == DEFAULT_RETENTION
    ):
        # The reader has given only an address.
        return ""
    wanted_s = math.inf if route.retention == "forever" else to_seconds(route.retention, "retention")
    return declared.retention.text if (declared.retention.age_s or math.inf) < wanted_s else ""


def _subject(consumer: str, route: Route[Any]) -> str:
    return f"input {route.text} of {consumer}"
