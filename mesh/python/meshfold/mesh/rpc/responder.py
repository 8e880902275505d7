"""Answers the queries that other nodes send to this one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol

from meshfold.core.errors import ConfigError, MeshfoldError
from meshfold.core.model.registry import FrameKind
from meshfold.core.ports import Subscribed
from meshfold.mesh.member.runtime import Runtime
from meshfold.mesh.protocol.records import Query
from meshfold.mesh.rpc.request_listener import RequestListener
from meshfold.security import Identity

__all__ = ("Handler", "Handlers", "Responder")

#: Takes (sender, args) and returns the answer's document. A `MeshfoldError` is answered by code and text.
Handler = Callable[[Identity, dict[str, Any]], Awaitable[dict[str, Any]]]

#: Queries that a node works on at once: of all nodes, and of one. Further ones are refused, counted as `limit`.
QUERIES_MAX: Final = 256
QUERIES_EACH_MAX: Final = 64


class Handlers(Protocol):
    """Where handlers of queries are registered."""

    def answers(self, command: str, handler: Handler) -> None:
        """Answer a command with this handler from now on."""
        ...


class Responder:
    """Dispatches queries to their handlers."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._handlers: dict[str, Handler] = {}
        self._listener = RequestListener(
            runtime,
            FrameKind.QUERY,
            Query,
            self._work,
            jobs_max=QUERIES_MAX,
            jobs_each_max=QUERIES_EACH_MAX,
        )

    def answers(self, command: str, handler: Handler) -> None:
        """Answer a command with this handler from now on."""
        self._handlers[command] = handler

    async def answer_self(self, command: str, args: dict[str, Any]) -> dict[str, Any]:
        """Answer a query of this node itself, without the broker.

        :raises ConfigError: for an unknown command
        """
        return await self._handler(command)(self._runtime.identity, args)

    def _handler(self, command: str) -> Handler:
        handler = self._handlers.get(command)
        if handler is None:
            known = ", ".join(sorted(self._handlers))
            raise ConfigError(f"unknown query {command[:60]!r}", fix=f"known: {known}", item="query")
        return handler

    async def start(self) -> None:
        """Subscribe. The broker has confirmed the subscription on return."""
        subject = self._runtime.subjects.node("q", self._runtime.identity.tag)
        await self._runtime.transport.subscribe(subject, self._listener.take)

    async def listen_as_voter(self) -> Subscribed:
        """Also answer the queries for this node as a voter, until the subscription is closed."""
        subject = self._runtime.subjects.voter_queries(self._runtime.identity.tag)
        return await self._runtime.transport.subscribe(subject, self._listener.take)

    async def _work(self, sender: Identity, query: Query) -> dict[str, Any]:
        refusals = self._runtime.refusals
        try:
            document = await self._handler(query.command)(sender, query.args)
        except MeshfoldError as error:
            # An unknown command is text of any length that the sender chose: it is not logged.
            refusals.on_query(sender, query.command if query.command in self._handlers else "?", error)
            raise
        refusals.on_query(sender, query.command, None)
        return document

    async def close(self) -> None:
        """Cancel the queries that are worked on."""
        await self._listener.close()
