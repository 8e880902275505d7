"""`meshfold call`: call a function that a node serves."""

import json
from typing import TYPE_CHECKING, Annotated, Any

import typer

from meshfold_mesh.base.durations import parse_duration
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.cli.routes import parse_json

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("call_function",)


@on_mesh
def call_function(
    call: Invocation,
    name: Annotated[str, typer.Argument(description="call as OWNER/FAMILY/NAME")],
    request: Annotated[str, typer.Argument(description="request as JSON")] = "null",
    timeout: Annotated[str, typer.Option(description="deadline of the call")] = "10s",
) -> None:
    """Call a function that a node serves, and print its response as JSON.

    The function runs at most once. Your role needs `calls` for it.

    Example: meshfold call shop/prices/quote '{"item": "tea"}'
    """
    from meshfold_actors.files.document import schema_from
    from meshfold_connectors.api.addresses import address_of
    from meshfold_connectors.api.json_calls import call_with_json
    from meshfold_mesh.route_lookup.routes import require_declaration

    address = address_of(name, "call")
    value = parse_json(request, "the request")
    timeout_s = parse_duration(timeout, "--timeout")

    async def operation(node: Node) -> Any:
        declared = await require_declaration(node, address)
        return await call_with_json(node, declared.route(schema_from), value, timeout_s)

    response = call.run(operation, publishing=True)
    call.emit({"value": response}, lambda _: [json.dumps(response)])
