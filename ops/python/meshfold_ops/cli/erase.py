"""`meshfold route erase`: erase the readings of a device or a key, and what was computed from them."""

from typing import TYPE_CHECKING, Annotated, Final

import msgspec
import typer

from meshfold_core.errors import ConfigError
from meshfold_core.model.address import Address
from meshfold_mesh.route_lookup.routes import stored_route
from meshfold_ops.cli.confirmation import Yes, confirm
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.cli.positions import position_option
from meshfold_ops.cli.routes import DeviceFilter, KeyFilter
from meshfold_ops.cli.support import say
from meshfold_ops.lookup.erasure_reach import ErasureReach, find_reach
from meshfold_ops.lookup.event_line import key_text

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("erase",)

_TIME_HELP: Final = "an event time: a date (UTC), a timestamp such as 2030-01-31T08:00Z, or an age such as 2h"


@on_mesh
def erase(
    call: Invocation,
    route: Annotated[str, typer.Argument(description="route with `retention`; can contain placeholders")],
    device: DeviceFilter = None,
    key: KeyFilter = None,
    since: Annotated[str, typer.Option("--since", description=f"`first`, or {_TIME_HELP}")] = "first",
    until: Annotated[str | None, typer.Option("--until", description="end of the range, exclusive")] = None,
    yes: Yes = False,
) -> None:
    """Erase the readings of a device or a key, and correct their results.

    Pipelines, sinks and linked sites follow. No query returns these readings any more, or the earlier
    versions of their results. This cannot be undone. Without `--yes`, the command only reports its effect,
    what it cannot reach, and until when encrypted bytes remain. It is safe to repeat.

    This node needs `admin`, and a role with `corrects` for the route.

    Example: meshfold route erase '{meter}/power/kwh' --device m17 --until 2026-03-01 --yes
    """
    address = Address.parse(route)
    if address.placeholders and device is None and key is None:
        raise ConfigError(
            f"{route} has the readings of many devices", fix="pass --device or --key", item="route"
        )
    since_time = position_option(since, ("first", "time"), "--since").event_time_ns
    until_time = None if until is None else position_option(until, ("time",), "--until").value
    what = f"{address.short}{key_text(device, key)}"

    async def operation(node: Node) -> tuple[int, int, ErasureReach]:
        from meshfold_mesh.node.history import selection_of

        selection = selection_of(since_time, until_time, key, device)
        eraser = node.admin.eraser
        selected = await eraser.find(await stored_route(node, address), selection)
        if not (selected.readings or selected.erased):
            fix = "`meshfold route export` shows its devices, keys and times"
            raise ConfigError(f"no reading of {what} is stored in this range", fix=fix, item="route")
        reach = await find_reach(node, selected.stored_ns, selected.since_ns)
        if selected.has_unreadable:
            reach.not_reached.append("readings that this node cannot decrypt, as after `key shred`")
        if selected.readings:
            for line in () if yes else reach.lines():
                say(line)
            confirm(f"this erases {len(selected.readings)} readings of {what}", yes=yes)
            await eraser.erase(selected)
        return len(selected.readings), selected.erased, reach

    count, earlier, reach = call.run(operation, publishing=yes)
    line = f"erased {count} readings of {what}" + f"; {earlier} were erased already" * bool(earlier)
    document = {"route": address.short, "erased": count, "erased_before": earlier}
    call.emit(document | msgspec.to_builtins(reach), lambda _: [line, *reach.lines()])
