"""`meshfold reader`: list and move named readers and handlers, and show, redrive or discard their dead letters."""

from __future__ import annotations

import contextlib
import os
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Literal

import typer
from meshfold.core.errors import ConfigError, TransportTimeout, WiringError
from meshfold.core.model.ids import parse_event_id
from meshfold.core.model.registry import ExitCode
from meshfold.mesh.protocol.readers import (
    LETTERS_SHOWN_MAX,
    READER_FORGET,
    READER_ORDER,
    READER_SYNC,
    GiveOrder,
    NameReader,
)
from meshfold.ops.cli.confirmation import Yes, confirm
from meshfold.ops.cli.options import Invocation, on_mesh
from meshfold.ops.cli.store_times import RewindTo, rewind_ns, time_ns
from meshfold.ops.lookup.readers import (
    ListedReader,
    ask_reader,
    change_reader_letters,
    find_reader,
    list_readers,
)

if TYPE_CHECKING:
    from meshfold.mesh import Node

__all__ = ("app",)

app = typer.Typer(no_args_is_help=True, help="Named readers and handlers.")
NodeName = Annotated[str, typer.Argument(metavar="NODE", help="the node of the reader")]
Name = Annotated[str, typer.Argument(help="the name of the reader or handler")]
OfRoute = Annotated[str | None, typer.Option("--route", help="its route, if several readers have the name")]
Events = Annotated[list[str] | None, typer.Option("--event", help="the id of a dead letter; default: all")]


def _state(reader: ListedReader) -> str:
    return ("runs" if reader.running else "off") + (f", is to {reader.order}" if reader.order else "")


def _table(readers: list[ListedReader]) -> list[str]:
    if not readers:
        return ["no named reader or handler is known"]
    lines = [f"{'NODE':<16} {'NAME':<20} {'ROUTE':<32} {'BEHIND':>10} {'MISSED':>8} {'DEAD':>6}  STATE"]
    for reader in readers:
        behind = "?" if reader.behind is None else reader.behind
        lines.append(
            f"{reader.node:<16} {reader.name:<20} {reader.route:<32} {behind:>10} {reader.missed:>8} {reader.dead:>6}"
            f"  {_state(reader)}"
        )
    return lines


def _reader_lines(reader: ListedReader) -> list[str]:
    lines = _table([reader])
    if reader.dead and not reader.running:
        lines.append("its dead letters are on its node: start it to see them")
    for letter in reader.dead_letters:
        time = datetime.fromtimestamp(min(letter.at_ms // 1000, 2**33), UTC).strftime("%Y-%m-%d %H:%M:%S")
        more = f" and {letter.events - 1} more" if letter.events > 1 else ""
        lines.append(f"  {letter.event}{more}  {time}  {letter.reason}")
        lines += [f"    {letter.value}"] if letter.value else []
    return lines


@app.command("ls")
@on_mesh
def ls(
    call: Invocation, node: Annotated[str, typer.Option("--node", help="only those of this node")] = ""
) -> None:
    """List the named readers and handlers, also those that are off, with the events that they are behind.

    Example: meshfold reader ls
    """
    readers = call.run(lambda asking: list_readers(asking, node))
    call.emit({"readers": readers}, lambda _: _table(readers))


@app.command()
@on_mesh
def show(
    call: Invocation,
    node: NodeName,
    name: Name,
    route: OfRoute = None,
    event: Annotated[str, typer.Option("--event", help="show only this dead letter, with its value")] = "",
) -> None:
    """Show a reader, and its newest dead letters with their reasons; exit code 1 if `--event` is not among them.

    Example: meshfold reader show office save
    """
    if event:
        parse_event_id(event)

    async def work(asking: Node) -> ListedReader:
        row = await find_reader(asking, node, name, route)
        try:
            return await ask_reader(asking, row, LETTERS_SHOWN_MAX, event)
        except (TransportTimeout, ConfigError, WiringError):
            return ListedReader.of(row, running=False)

    reader = call.run(work)
    call.emit(reader, _reader_lines)
    raise typer.Exit(ExitCode.DOES_NOT_HOLD if event and not reader.dead_letters else ExitCode.HOLDS)


def _order(
    call: Invocation,
    reader: tuple[str, str, str | None],
    kind: Literal["skip", "rewind", "reset"],
    since_ns: int | None = 0,
    event: str = "",
) -> None:
    async def work(node: Node) -> dict[str, object]:
        row = await find_reader(node, *reader)
        named = NameReader(row.node, row.route, row.name)
        order = GiveOrder(named, os.urandom(8).hex(), kind, since_ns, event)
        await node.query(READER_ORDER, order)
        outcome: dict[str, object] = {
            "node": row.node,
            "name": row.name,
            "order": kind,
            "done": False,
            "refusal": "",
        }
        with contextlib.suppress(TransportTimeout, ConfigError, WiringError):
            status = await node.query(READER_SYNC, named, node=row.node)
            outcome["done"] = status.progress.obeyed == order.id and not status.refusal
            outcome["refusal"] = status.refusal
        return outcome

    outcome = call.run(work)
    who = f"the reader {outcome['name']} of {outcome['node']}"
    line = f"{who} has done the {kind}" if outcome["done"] else f"{who} will {kind} as soon as it runs"
    call.emit(outcome, lambda _: [str(outcome["refusal"]) or line])
    raise typer.Exit(ExitCode.DOES_NOT_HOLD if outcome["refusal"] else ExitCode.HOLDS)


@app.command()
@on_mesh
def skip(
    call: Invocation,
    node: NodeName,
    name: Name,
    route: OfRoute = None,
    to: Annotated[str, typer.Option("--to", help="`now`, or a time such as 2030-01-31T08:00Z")] = "",
    event: Annotated[str, typer.Option("--event", help="only this event, which becomes a dead letter")] = "",
    yes: Yes = False,
) -> None:
    """Let a reader pass one event, or all that were stored before a time. A reader that is off does it at its next start.

    Example: meshfold reader skip office save --to now --yes
    """
    if bool(to) == bool(event):
        raise ConfigError(
            "skip needs either --to or --event", fix="to skip all that is stored, pass --to now", item="to"
        )
    if event:
        parse_event_id(event)
    since_ns = None if to in ("", "now") else time_ns(to)
    if to:
        confirm(f"the reader {name} will never get the events that it skips", yes=yes)
    _order(call, (node, name, route), "skip", since_ns, event)


@app.command()
@on_mesh
def rewind(
    call: Invocation,
    node: NodeName,
    name: Name,
    route: OfRoute = None,
    to: RewindTo = "first",
    yes: Yes = False,
) -> None:
    """Let a reader read the stored events again. The operators of a pipeline begin with an empty state.

    Example: meshfold reader rewind office save --yes
    """
    since_ns = rewind_ns(to)
    confirm(f"the reader {name} will get events that it has had before", yes=yes)
    _order(call, (node, name, route), "rewind", since_ns)


@app.command()
@on_mesh
def reset(call: Invocation, node: NodeName, name: Name, route: OfRoute = None, yes: Yes = False) -> None:
    """Let a reader begin as a new one: where its `since` says, without dead letters, and with an empty state.

    Example: meshfold reader reset office save --yes
    """
    confirm(f"the reader {name} will lose its position, its state and its dead letters", yes=yes)
    _order(call, (node, name, route), "reset")


def _change_letters(
    call: Invocation,
    reader: tuple[str, str, str | None],
    action: Literal["redrive", "discard"],
    events: list[str] | None,
) -> None:
    for event in events or ():
        parse_event_id(event)

    changed = call.run(lambda node: change_reader_letters(node, reader, action, events or None))
    done = "events that are delivered again" if action == "redrive" else "discarded events"
    call.emit(changed, lambda _: [f"{done}: {changed.events}"])
    raise typer.Exit(ExitCode.DOES_NOT_HOLD if changed.letters < len(set(events or ())) else ExitCode.HOLDS)


@app.command()
@on_mesh
def redrive(
    call: Invocation, node: NodeName, name: Name, route: OfRoute = None, event: Events = None
) -> None:
    """Deliver dead letters again; exit code 1 if a named one is not among them. Each stays until it has been handled.

    Example: meshfold reader redrive office save
    """
    _change_letters(call, (node, name, route), "redrive", event)


@app.command()
@on_mesh
def discard(
    call: Invocation,
    node: NodeName,
    name: Name,
    route: OfRoute = None,
    event: Events = None,
    yes: Yes = False,
) -> None:
    """Remove dead letters for good; exit code 1 if a named one is not among them.

    Example: meshfold reader discard office save --yes
    """
    confirm(f"this removes dead letters of the reader {name}", yes=yes)
    _change_letters(call, (node, name, route), "discard", event)


@app.command()
@on_mesh
def forget(call: Invocation, node: NodeName, name: Name, route: OfRoute = None) -> None:
    """Remove a reader that is gone from the list. If it runs again, it continues at its position, and is listed again.

    Example: meshfold reader forget office save
    """

    async def work(asking: Node) -> None:
        row = await find_reader(asking, node, name, route)
        await asking.query(READER_FORGET, NameReader(row.node, row.route, row.name))

    call.run(work)
    call.emit({"node": node, "name": name}, lambda _: [f"the reader {name} of {node} is no longer listed"])
