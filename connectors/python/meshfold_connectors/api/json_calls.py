"""Makes a call whose types the caller has not declared."""

import contextlib
from collections.abc import Generator
from typing import TYPE_CHECKING, Any

from meshfold_connectors.api.values import from_json, to_json
from meshfold_core.errors import CallFailed, MeshfoldError
from meshfold_core.model.route import Route
from meshfold_core.schema import Schema
from meshfold_mesh.protocol.invocations import TypedValue
from meshfold_mesh.rpc.call_route import CallRoute
from meshfold_mesh.rpc.call_values import UNDECODED
from meshfold_native import check_json

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("call_with_json", "raising_call_failed")


@contextlib.contextmanager
def raising_call_failed() -> Generator[None]:
    """Convert the exception of a served function or of a device to `CallFailed`, unless it is one of ours."""
    try:
        yield
    except MeshfoldError:
        raise
    except Exception as error:  # noqa: BLE001 - such a function may raise anything
        raise CallFailed(f"{type(error).__name__}: {error}", kind=type(error).__name__) from None


async def call_with_json(
    node: Node, requests: Route[Any], value: Any, timeout_s: float, traceparent: str | None = None
) -> Any:
    """Return the JSON form of the response.

    :param requests: the request route of the call
    :raises CallFailed: if the function raised an exception of its own
    :raises MeshfoldError: the other errors of `Node.call`
    """
    call = CallRoute(requests, Route(requests.addr, UNDECODED))
    reply = node.call(call, from_json(requests.schema, value), timeout=timeout_s, traceparent=traceparent)
    with raising_call_failed():
        response: TypedValue = await reply
        schema = Schema.from_description(response.description)
        if schema.kind == "json":
            check_json(response.data)
    return to_json(schema, response.data)
