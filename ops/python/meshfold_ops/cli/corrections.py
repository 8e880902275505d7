"""`meshfold route replace` and `meshfold route withdraw`: correct stored readings by their event ids."""

from typing import TYPE_CHECKING, Annotated

import typer

from meshfold_core.model.address import Address
from meshfold_core.model.ids import parse_event_id
from meshfold_mesh.route_lookup.routes import stored_route
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.cli.routes import RouteText, parse_json

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("replace", "withdraw")

EventId = Annotated[str, typer.Argument(description="event id of any version of the reading")]


@on_mesh
def replace(
    call: Invocation,
    route: RouteText,
    event: EventId,
    value: Annotated[str, typer.Argument(description="JSON value; put -- before a negative number")],
) -> None:
    """Replace the value of a stored reading, or restore a withdrawn one, and print the id of the correction.

    The earlier versions stay stored, and `meshfold why` lists them. For the readings of other producers, a
    role of this node needs `corrects`, also in an open mesh. The result of a pipeline cannot be replaced.

    Example: meshfold route replace north/meter/kwh $ID 5.0
    """
    address = Address.parse(route)
    parse_event_id(event)
    item = parse_json(value, "the value")

    async def operation(node: Node) -> str:
        from meshfold_connectors.api.values import from_json

        r = await stored_route(node, address)
        return (await node.replace(r, event, from_json(r.schema, item))).id

    correction = call.run(operation, publishing=True)
    call.emit({"event": correction}, lambda _: [correction])


@on_mesh
def withdraw(call: Invocation, route: RouteText, event: EventId) -> None:
    """Withdraw a stored reading, and print the id of the withdrawal.

    The rules are those of `meshfold route replace`, which also restores the reading.

    Example: meshfold route withdraw north/meter/kwh $ID
    """
    address = Address.parse(route)
    parse_event_id(event)

    async def operation(node: Node) -> str:
        return (await node.withdraw(await stored_route(node, address), event)).id

    withdrawal = call.run(operation, publishing=True)
    call.emit({"event": withdrawal}, lambda _: [withdrawal])
