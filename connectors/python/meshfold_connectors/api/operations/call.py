"""Calls services, and sends write requests."""

import contextlib
from typing import Any

import msgspec

from meshfold_connectors.api.context import RequestContext
from meshfold_connectors.api.json_calls import call_with_json, raising_call_failed
from meshfold_connectors.api.messages import CallRequest, CallResponse, WriteRequest, WriteResponse
from meshfold_connectors.api.values import from_json, or_none, to_json
from meshfold_core.errors import EncodeError
from meshfold_core.schema import Schema

__all__ = ("call", "write")


async def call(context: RequestContext, body: CallRequest) -> CallResponse:
    """Call a function that a node serves.

    It runs at most once. If it raises an exception of its own, the status is 424.
    """
    route = await context.route("calls", "call")
    return CallResponse(
        await call_with_json(context.node, route, body.value, body.timeout, context.traceparent)
    )


async def write(context: RequestContext, body: WriteRequest) -> WriteResponse:
    """Ask the owner of a device to write a value, such as a setpoint.

    It is written at most once. Check `state`, because a refusal by the device also has the status 200. If
    the device raises an exception of its own, the status is 424.
    """
    route = await context.route("calls", "write")
    reply = context.node.request(
        route,
        from_json(route.schema, body.value),
        timeout=body.timeout,
        key=or_none(body.key),
        parents=or_none(body.parents) or (),
        traceparent=context.traceparent,
    )
    with raising_call_failed():
        response = await reply
    return WriteResponse(
        response.write, response.owner, response.state, _reported(route.schema, response.value)
    )


def _reported(schema: Schema[Any], value: Any) -> Any:
    with contextlib.suppress(EncodeError):
        return to_json(schema, schema.encode(value))
    # There is no report, or it has an observation schema.
    return msgspec.to_builtins(value, enc_hook=str)
