"""Explains an event."""

from meshfold_connectors.api.context import RequestContext
from meshfold_connectors.api.messages import Cause, WhyQuery
from meshfold_connectors.api.values import or_unset
from meshfold_core.history.gap import time_text
from meshfold_core.model.address import Address
from meshfold_mesh.node.tokens.principal import TokenPrincipal
from meshfold_mesh.protocol import lineage

__all__ = ("why",)


async def why(context: RequestContext, query: WhyQuery) -> Cause:
    """Return the causes of an event, as far as the caller may read their routes."""
    tree = await context.node.diagnostics.why(context.request.path_params["id"], offset=query.offset)
    return _visible(context.principal, tree)


def _visible(principal: TokenPrincipal, cause: lineage.Cause) -> Cause:
    address = None if cause.route is None else Address.parse(cause.route)
    since_ns = principal.reads_since_ns
    is_too_old = since_ns is not None and (cause.time is None or cause.time < since_ns)
    if (
        is_too_old
        or address is None
        or "/" not in address.short
        or not principal.allows("reads", address.short)
    ):
        return Cause(cause.event, known=False, truncated=False, causes=[])
    principal.require("reads", address.short)
    return Cause(
        id=cause.event,
        known=cause.known,
        truncated=cause.truncated,
        causes=[_visible(principal, parent) for parent in cause.causes],
        route=address.short,
        time=or_unset(None if cause.time is None else time_text(cause.time)),
        operator=or_unset(cause.operator),
        device=or_unset(cause.device),
        key=or_unset(cause.key),
        preview=or_unset(cause.value),
        missing=or_unset(cause.missing),
        direct=cause.direct,
    )
