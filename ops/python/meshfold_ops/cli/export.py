"""`meshfold route export`: write the stored events of a time range to a file."""

import sys
import time
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from meshfold_core.model.address import Address
from meshfold_mesh.route_lookup.routes import stored_route
from meshfold_ops.cli.missing_responses import exit_code
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.cli.positions import position_option
from meshfold_ops.cli.support import say

if TYPE_CHECKING:
    from meshfold_mesh.node import Node
    from meshfold_mesh.node.history import Exported

__all__ = ("export",)

#: Seconds between progress reports on a terminal, where each overwrites the last, and in a log.
TERMINAL_S: Final = 0.2
LOG_S: Final = 5.0
#: The maximum number of gaps to print. `--json` includes all of them.
GAPS_MAX: Final = 20
_TIME_HELP: Final = "an event time: a date (UTC), a timestamp such as 2030-01-31T08:00Z, or an age such as 2h"


class _Progress:
    """Reports the progress of an export on stderr."""

    def __init__(self) -> None:
        self._is_terminal = sys.stderr.isatty()
        self._next_s = time.monotonic()
        self._has_open_line = False

    def __call__(self, events: int, share: float) -> None:
        if time.monotonic() < self._next_s:
            return
        self._next_s = time.monotonic() + (TERMINAL_S if self._is_terminal else LOG_S)
        line = f"{share:4.0%} done, {events:,} events"
        if self._is_terminal:
            sys.stderr.write(f"\r{line}")
            sys.stderr.flush()
            self._has_open_line = True
        else:
            say(line)

    def clear(self) -> None:
        if self._has_open_line:
            sys.stderr.write("\r\x1b[K")


@on_mesh
def export(
    call: Invocation,
    route: Annotated[str, typer.Argument(description="durable route; can contain placeholders")],
    path: Annotated[
        Path, typer.Argument(description="output file: .parquet, .csv, .jsonl, or .arrow for History.load")
    ],
    since: Annotated[str, typer.Option("--since", description=f"`first`, or {_TIME_HELP}")] = "first",
    until: Annotated[str | None, typer.Option("--until", description="end of the range, exclusive")] = None,
    device: Annotated[
        str | None, typer.Option("--device", description="export only the events of this device")
    ] = None,
    key: Annotated[
        str | None, typer.Option("--key", description="export only the events with this key")
    ] = None,
    replaced: Annotated[
        bool, typer.Option("--replaced", description="include replaced versions and withdrawals")
    ] = False,
) -> None:
    """Export stored events to a file, with one column per field and one for the event id.

    The file is not encrypted. Exits with 1 if events may be missing.

    Example: meshfold route export '{vehicle}/gps/position' positions.parquet --since 1d
    """
    address = Address.parse(route)
    since_time = position_option(since, ("first", "time"), "--since").event_time_ns
    until_time = None if until is None else position_option(until, ("time",), "--until").value
    progress = _Progress()

    async def operation(node: Node) -> Exported:
        r = await stored_route(node, address)
        return await node.export(
            r,
            path,
            since=since_time,
            until=until_time,
            device=device,
            key=key,
            replaced=replaced,
            progress=progress,
        )

    try:
        exported = call.run(operation)
    finally:
        progress.clear()
    gaps = exported.gaps
    lines = [f"wrote {exported.events} events to {path}", *(f"gap: {gap}" for gap in gaps[:GAPS_MAX])]
    if len(gaps) > GAPS_MAX:
        lines.append(f"and {len(gaps) - GAPS_MAX} more gaps; --json lists them")
    document = {"path": str(path), "events": exported.events, "gaps": list(map(asdict, gaps))}
    call.emit(document, lambda _: lines)
    raise typer.Exit(exit_code((), holds=all(gap.reason == "not_measured" for gap in gaps)))
