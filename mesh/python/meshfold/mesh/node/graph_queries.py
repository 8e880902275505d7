"""Answers queries of other nodes about the local graph, with the commands and rows of `Graph.query`.

Each answer is filtered by the grants of the sender.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgspec

from meshfold.core import Address, Event, Graph, Route
from meshfold.core.model.registry import Action
from meshfold.core.query import COMMANDS
from meshfold.core.query.asking import watch as answer_watch
from meshfold.mesh.member.authorization import require_action
from meshfold.mesh.member.runtime import Runtime
from meshfold.mesh.rpc.responder import Responder
from meshfold.mesh.transport.broker.jwt import RESPONSE_S
from meshfold.security import Identity

__all__ = ("GRAPH_COMMANDS", "GrantedSight", "answer_graph_queries")

#: Commands that `handlers.py` answers for the mesh.
_MESH_COMMANDS: Final = ("audit", "catalog", "latest", "trace")
GRAPH_COMMANDS: Final = tuple(name for name in COMMANDS if name not in _MESH_COMMANDS)
#: The longest watch. The answer must leave before the server stops to let it through.
WATCH_S_MAX: Final = RESPONSE_S - 10.0


class GrantedSight:
    """What a member of the mesh may see of this node's graph. The node itself sees everything. Implements `Sight`."""

    def __init__(self, runtime: Runtime, sender: Identity) -> None:
        self._runtime = runtime
        self._book = runtime.book
        self._sender = sender
        self._own = runtime.is_ours(sender)

    def _needed(self, action: Action, address: Address) -> list[Address]:
        """The routes on which the sender needs the action. Events of another site are granted by their mirror."""
        if self._own:
            return []
        mirrors = self._runtime.mirrors.get(address.text, ())
        # The end of a link asks for the site that this metadata came from.
        theirs = self._sender.name if action is Action.META_READ else None
        return [address, *(one for one in mirrors if one.owner != theirs)]

    def sees(self, action: Action, address: Address) -> bool:
        """Whether a grant of the sender allows it now. What is left out of a list is not logged as refused."""
        return all(
            self._book.probe(self._sender.tag, action, one).allowed for one in self._needed(action, address)
        )

    def require(self, action: Action, r: Route[Any]) -> None:
        """Return if a grant of the sender allows the action on a route.

        :raises GrantDenied: if none does
        """
        self.require_address(action, r.addr)

    def require_address(self, action: Action, address: Address) -> None:
        """As `require`."""
        for one in self._needed(action, address):
            self._book.require(self._sender.tag, action, one)

    def opens(self, event: Event[Any]) -> bool:
        """Whether a grant of the sender opens an event. The event is taken off the budget of the grant.

        :raises FrameRejected: with reason `limit` if the budget is spent
        """
        for address in self._needed(Action.PAYLOAD_OPEN, event.route.addr):
            since_ms = self._book.opens_since(self._sender.tag, Action.PAYLOAD_OPEN, address)
            if event.ingest_time < since_ms * 1_000_000:
                return False
            decision = self._book.decide(self._sender.tag, Action.PAYLOAD_OPEN, address)
            size_bytes = len(event.payload or b"")
            now_ns = self._runtime.clock.mono_ns()
            self._runtime.budgets.spend(decision, events=1, size_bytes=size_bytes, now_ns=now_ns)
        return True

    def require_any(self, action: Action) -> None:
        """Return if a grant of the sender has the action on any route.

        :raises GrantDenied: if none does
        """
        if not self._own:
            require_action(self._book, self._sender, action, f"{action.name} here")


def answer_graph_queries(runtime: Runtime, responder: Responder, graph_of: Callable[[object], Graph]) -> None:
    """Answer every graph command from now on: with `rows`, and `next` if another page follows.

    :param graph_of: returns the graph that the argument `task` names
    """

    async def answer(name: str, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        graph = graph_of(args.get("task"))
        sight = GrantedSight(runtime, sender)
        fields = _plain(args)
        if name == "watch":
            del fields["after"]
            # In the loop: a watch waits, so many of them would use up the threads.
            found = await answer_watch(graph, sight, fields.pop("limit"), fields, WATCH_S_MAX)
        else:
            # In a thread, so that a long answer does not delay the bridges.
            found = await asyncio.to_thread(graph.query, name, sight=sight, **fields)
        return dict(msgspec.to_builtins(found))

    for name in GRAPH_COMMANDS:
        responder.answers(name, partial(answer, name))


def _plain(args: dict[str, Any]) -> dict[str, Any]:
    """Convert the arguments for `Graph.query`, which checks them."""
    taken = dict(args)
    for name in ("command", "sight", "task"):
        taken.pop(name, None)
    taken["limit"] = int(taken.get("limit", 100))
    taken["after"] = str(taken.get("after", ""))
    if "deadline_ms" in taken:
        taken["deadline_ms"] = int(taken["deadline_ms"])
    return taken
