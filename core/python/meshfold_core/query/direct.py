"""Direct, in-process queries.

They return the same response as the query service, but raise errors instead of returning them.
"""

import contextlib
from typing import TYPE_CHECKING, Any

from meshfold_core.errors import FrameRejected, WiringError
from meshfold_core.model.event import queried_event
from meshfold_core.model.registry import Action
from meshfold_core.query import commands as asked
from meshfold_core.query import handlers
from meshfold_core.query import rows as say

if TYPE_CHECKING:
    from meshfold_core.access.authorizer import Authorizer
    from meshfold_core.features import Features
    from meshfold_core.kernel.kernel import Kernel

__all__ = ("ask", "watch")


def ask(
    features: Features,
    authorizer: Authorizer,
    command: asked.Command | str,
    limit: int,
    after: str,
    fields: dict[str, Any],
) -> say.QueryResponse:
    """Run one query; see `Graph.query`.

    `watch` blocks until its deadline, so do not call it inside an observer.
    """
    request = _request(command, limit, after, fields)
    if isinstance(request.command, asked.Watch):
        return _watch(features, authorizer, request.command, request)
    return handlers.page(
        handlers.HANDLERS[type(request.command)](features, authorizer, request.command), request
    )


async def watch(
    graph: Kernel, authorizer: Authorizer, request: asked.Request, longest_s: float
) -> say.QueryResponse:
    """Return the next events of a route without blocking a thread.

    Ends when there are enough events, or at the deadline.

    :param longest_s: the upper limit of the deadline, in seconds
    """
    import asyncio

    request.checked()
    assert isinstance(request.command, asked.Watch)
    r = handlers.visible(graph, authorizer, request.command.route, Action.PAYLOAD_OPEN)
    rows: list[say.Row] = []
    with (
        graph.stream(r, replay_latest=False, overflow="drop_oldest") as stream,
        contextlib.suppress(TimeoutError),
    ):
        async with asyncio.timeout(min(request.deadline_ms / 1000, longest_s)):
            async for event in stream:
                if not authorizer.sees(Action.PAYLOAD_OPEN, r.addr):
                    break
                try:
                    if not authorizer.opens(event):
                        continue
                except FrameRejected:
                    if not rows:
                        raise
                    break
                rows.append(say.EventRow(queried_event(event)))
                if len(rows) >= min(request.command.count, request.limit):
                    break
    return say.QueryResponse(rows)


def _request(command: asked.Command | str, limit: int, after: str, fields: dict[str, Any]) -> asked.Request:
    deadline_ms = fields.pop("deadline_ms", asked.DEADLINE_MS)
    if isinstance(command, str):
        command = asked.command_of(command, fields)
    elif fields:
        raise WiringError(
            f"the field {next(iter(fields))!r} was passed in addition to a command object",
            fix="set the fields in the command object",
            item="query",
        )
    return asked.Request(command, limit, after, deadline_ms).checked()


def _watch(
    features: Features, authorizer: Authorizer, command: asked.Watch, request: asked.Request
) -> say.QueryResponse:
    """Return the next events, until there are enough or none arrived within the deadline."""
    r = handlers.visible(features.kernel, authorizer, command.route, Action.PAYLOAD_OPEN)
    rows: list[say.Row] = []
    with features.kernel.stream(r, replay_latest=False, overflow="drop_oldest") as stream:
        for event in stream.blocking(request.deadline_ms / 1000):
            if not authorizer.sees(Action.PAYLOAD_OPEN, r.addr):
                break
            rows.append(say.EventRow(queried_event(event)))
            if len(rows) >= min(command.count, request.limit):
                break
    return say.QueryResponse(rows)
