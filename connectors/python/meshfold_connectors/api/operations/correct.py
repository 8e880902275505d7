"""Replaces and withdraws stored readings."""

from typing import Any

from meshfold_connectors.api.context import RequestContext
from meshfold_connectors.api.messages import CorrectionResponse, ReplaceRequest, WithdrawRequest
from meshfold_connectors.api.values import from_json, or_none
from meshfold_core.model.route import Route
from meshfold_core.model.versions import WITHDRAWN

__all__ = ("replace", "withdraw")


async def replace(context: RequestContext, body: ReplaceRequest) -> CorrectionResponse:
    """Replace the value of a stored reading, or restore a withdrawn one.

    The token needs `corrects`, unless it has published the reading. The result of a pipeline cannot be
    replaced. It is safe to repeat the request.
    """
    route = await _route(context)
    return await _correct(context, route, from_json(route.schema, body.value), or_none(body.producer))


async def withdraw(context: RequestContext, body: WithdrawRequest) -> CorrectionResponse:
    """Withdraw a stored reading. The rules are those for replacing it."""
    return await _correct(context, await _route(context), WITHDRAWN, or_none(body.producer))


async def _route(context: RequestContext) -> Route[Any]:
    may_correct = context.principal.allows("corrects", context.target)
    route = await context.route("corrects" if may_correct else "publishes")
    context.hold(route)
    return route


async def _correct(
    context: RequestContext, route: Route[Any], value: object, producer: str | None
) -> CorrectionResponse:
    event = context.request.path_params["id"]
    correction = await context.node.bridge.correct_for(context.principal, producer, route, event, value)
    return CorrectionResponse(correction.id, correction.replaces or event)
