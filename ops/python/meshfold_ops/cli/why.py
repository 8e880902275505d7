"""`meshfold why`: print the upstream lineage of an event as a tree."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Annotated, Final, NoReturn

import msgspec
import typer

from meshfold_core.errors import ConfigError
from meshfold_mesh.protocol.event_search import FoundLineage
from meshfold_mesh.protocol.lineage import EVENTS_MAX, PAGE_CAUSES, Cause
from meshfold_ops.cli.cause_remarks import omission
from meshfold_ops.cli.cause_trace import export_causes, export_settings
from meshfold_ops.cli.effects import show_effects
from meshfold_ops.cli.missing_responses import exit_code, no_response_lines
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.cli.trace import show_spans
from meshfold_ops.lookup.event_line import RETENTION_HINT, event_line
from meshfold_ops.lookup.event_versions import EventVersion, find_versions, version_lines
from meshfold_ops.lookup.result_flaws import Flaws, find_flaws
from meshfold_ops.lookup.result_marks import Mark, find_marks

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("cause_lines", "silent_in", "why")

#: If more consecutive causes than this are of the same kind, only the first and the last are printed.
SAME_MAX: Final = 5


@on_mesh
def why(
    call: Invocation,
    event: Annotated[str | None, typer.Argument(description="event id")] = None,
    route: Annotated[
        str | None,
        typer.Option("--route", description="instead of an id, select the newest events of this route"),
    ] = None,
    trace: Annotated[
        str | None,
        typer.Option("--trace", description="instead of an id, select the events with this trace id"),
    ] = None,
    correlation: Annotated[
        str | None,
        typer.Option(
            "--correlation", description="instead of an id, select the events with this correlation id"
        ),
    ] = None,
    limit: Annotated[
        int, typer.Option("--limit", ge=1, le=EVENTS_MAX, description="maximum number of events to select")
    ] = 20,
    expand: Annotated[
        bool, typer.Option("--expand", description="list all causes, instead of only some of each route")
    ] = False,
    offset: Annotated[
        int,
        typer.Option(
            "--offset", ge=0, description=f"skip direct causes of a stored event; {PAGE_CAUSES} are shown"
        ),
    ] = 0,
    jaeger: Annotated[
        str | None,
        typer.Option(
            "--jaeger", envvar="MESHFOLD_JAEGER", description="URL of Jaeger, for a link to the trace"
        ),
    ] = None,
    export: Annotated[
        bool,
        typer.Option("--export", description="export the causes over OTLP as a new trace, and print its id"),
    ] = False,
    otlp: Annotated[
        str | None,
        typer.Option(
            "--otlp", description="like --export, but to this OTLP/HTTP URL, such as http://127.0.0.1:4318"
        ),
    ] = None,
    values: Annotated[
        bool, typer.Option("--values", description="include keys and values in the exported trace")
    ] = False,
    effects: Annotated[
        bool,
        typer.Option(
            "--effects", description="show the events that it caused, as far as running nodes retain them"
        ),
    ] = False,
    spans: Annotated[
        bool,
        typer.Option(
            "--spans", description="show the spans of its trace; EVENT can also be a trace id or a route"
        ),
    ] = False,
) -> None:
    """Show the events that caused an event, across all nodes.

    Events of durable routes are read from the store, so their producers may be offline. Those of a local
    route can be read only on the machine of its node. --trace and --correlation search only the recent events
    in the memory of running nodes.

    It marks each event that is provisional, tainted, corrected, recomputed, closed, replaced or withdrawn.
    For a corrected event, it lists all versions, who has made each, and the inputs that have changed.
    For a result that is tainted STATE_PARTIAL, it also names the gaps in its input.
    For the result of a window, it names the late events, and the periods that were not measured.
    For a pipeline with a lookup, it names the keys for which a table had no row.
    Late events and rows are named only while that pipeline runs.

    --export works whether or not the event was sampled, and uses the variables `OTEL_EXPORTER_OTLP_*`.

    Exits with 1 if the event is unknown or a node does not respond.

    Example: meshfold why $(meshfold route latest hub/host/pressure --json | jq -r .id)
    """
    if (event is None) == (route is None and trace is None and correlation is None):
        raise ConfigError(
            "either an event id or a search option is required, but not both",
            fix="pass an event id, or use --route, --trace or --correlation",
            item="event",
        )
    if effects or spans:
        if event is None or (effects and spans) or export or otlp is not None:
            fix = "pass one of them, and the id of one event"
            raise ConfigError("--effects, --spans and --export show one event in different ways", fix=fix)
        (show_effects if effects else show_spans)(call, event)
    settings = export_settings(otlp) if export or otlp is not None else None
    if values and settings is None:
        raise ConfigError("--values applies only to an exported trace", fix="add --export", item="--values")
    if event is None:
        if settings is not None:
            raise ConfigError(
                "the results of a search cannot be exported", fix="pass the id of one event", item="event"
            )
        lineage, marks = call.run(lambda node: _search(node, route, trace, correlation, limit))
        _show_search(call, lineage, marks, expand=expand)
    tree, marks, flaws, versions = call.run(lambda node: _explain(node, event, offset))
    silent = sorted(silent_in(tree))
    exported = None
    if settings is not None and tree.known:
        exported = export_causes(tree, settings, lambda text: typer.echo(text, err=True), values=values)
    shown = exported or tree.trace
    url = f"{jaeger.rstrip('/')}/trace/{shown}" if jaeger and shown else None
    if exported:
        link = [f"exported as trace {exported}" + (f": {url}" if url else "")]
    elif settings is not None:
        link = ["nothing was exported, because the event is unknown"]
    else:
        link = [f"trace, if it was sampled (otherwise, use --export): {url}"] if url else []
    call.emit(
        msgspec.to_builtins(tree)
        | {"trace_url": url, "exported_trace": exported, "marks": marks, "versions": versions}
        | flaws.document(),
        lambda _: [
            *cause_lines(tree, expand=expand, marks=marks),
            *version_lines(versions),
            *flaws.lines(None if expand else SAME_MAX),
            *_next_page(tree, offset),
            *_retention_hint(tree),
            *no_response_lines(silent),
            *link,
        ],
    )
    raise typer.Exit(exit_code(silent, holds=tree.known))


async def _explain(
    node: Node, event: str, offset: int
) -> tuple[Cause, dict[str, list[Mark]], Flaws, list[EventVersion]]:
    tree = await node.diagnostics.why(event, offset=offset)
    marks = await find_marks(node, [tree])
    return tree, marks, await find_flaws(node, tree, marks.get(event, ())), await find_versions(node, tree)


async def _search(
    node: Node, route: str | None, trace: str | None, correlation: str | None, limit: int
) -> tuple[FoundLineage, dict[str, list[Mark]]]:
    lineage = await node.diagnostics.find_lineage(
        route=route, trace=trace, correlation=correlation, limit=limit
    )
    return lineage, await find_marks(node, lineage.events)


def _show_search(
    call: Invocation, lineage: FoundLineage, marks: Mapping[str, Sequence[Mark]], *, expand: bool
) -> NoReturn:
    """Print the tree of each event that is not in the tree of another one."""
    causes = {event for tree in lineage.events for event in _ids_below(tree)}
    trees = [tree for tree in lineage.events if tree.event not in causes]
    lines = [line for tree in trees for line in cause_lines(tree, expand=expand, marks=marks)]
    if lineage.more:
        lines.insert(0, "(older events are omitted; see --limit)")
    if not lineage.events:
        lines.append(f"no such event was found, or it is not granted: {RETENTION_HINT}")
        lines.append(
            "the store is searched only for --route without other filters, and not for a local route:"
            " otherwise, pass an id from `meshfold route export`"
        )
    silent = sorted(set(lineage.silent).union(*map(silent_in, lineage.events)))
    call.emit(msgspec.to_builtins(lineage) | {"marks": marks}, lambda _: [*lines, *no_response_lines(silent)])
    raise typer.Exit(exit_code(silent, holds=bool(lineage.events)))


def _ids_below(tree: Cause) -> Iterator[str]:
    for cause in tree.causes:
        yield cause.event
        yield from _ids_below(cause)


def cause_lines(
    tree: Cause, indent: str = "", *, expand: bool = False, marks: Mapping[str, Sequence[Mark]] | None = None
) -> Iterator[str]:
    """Yield a line for each event, and a remark wherever causes are omitted or unknown."""
    marks_by_id = marks or {}
    yield (
        indent
        + ("" if tree.direct else "(start of the chain) ")
        + event_line(tree, marks_by_id.get(tree.event, ()))
    )
    indent += "  "
    if not tree.known:
        yield f"{indent}({omission(tree)})"
        return
    for (route, *_), group in groupby(
        tree.causes,
        lambda cause: (cause.route, cause.node, cause.known, cause.missing, marks_by_id.get(cause.event)),
    ):
        same = list(group)
        if len(same) > SAME_MAX and not expand:
            yield from cause_lines(same[0], indent, marks=marks)
            yield f"{indent}({len(same) - 2} more of {route or 'them'}; --expand lists them)"
            same = same[-1:]
        for cause in same:
            yield from cause_lines(cause, indent, expand=expand, marks=marks)
    if tree.truncated:
        yield f"{indent}({omission(tree)})"


def _next_page(tree: Cause, offset: int) -> list[str]:
    following = offset + PAGE_CAUSES
    has_more = (
        tree.stored and tree.truncated and len(tree.causes) >= PAGE_CAUSES and following < (tree.parents or 0)
    )
    return [f"--offset {following} shows the next causes"] if has_more else []


def _retention_hint(tree: Cause) -> list[str]:
    """Return advice on retaining more causes, if some may have been evicted."""
    return [f"{RETENTION_HINT}, or declare the route with retention="] if _has_evicted_causes(tree) else []


def _has_evicted_causes(tree: Cause) -> bool:
    return not (tree.known or tree.missing or tree.silent or tree.truncated) or any(
        map(_has_evicted_causes, tree.causes)
    )


def silent_in(tree: Cause) -> set[str]:
    """Return the nodes, with their errors, whose missing responses leave part of the tree unknown."""
    own: set[str] = set() if tree.known else set(tree.silent)
    return own.union(*map(silent_in, tree.causes))
