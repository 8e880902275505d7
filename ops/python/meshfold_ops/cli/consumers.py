"""`meshfold consumer`: inspect consumers, change their offsets, and manage their dead letters."""

import time
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Final, Literal, NamedTuple

import msgspec
import typer
from msgspec.structs import replace

from meshfold_core.errors import ConfigError, MeshfoldError
from meshfold_core.model.address import Address
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.registry import ExitCode
from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_mesh.protocol.consumers import (
    CONSUMER_CANCEL,
    CONSUMER_UNREGISTER,
    ChangedDeadLetters,
    CommandEffects,
    CommandResult,
    DeadLetterRow,
    InputCount,
    ListedTask,
    QueueDetails,
    RewindLimits,
    SeekAction,
    command_name,
    task_label,
)
from meshfold_mesh.protocol.gaps import rewind_command, time_text
from meshfold_ops.cli.confirmation import Yes, confirm
from meshfold_ops.cli.difference_table import difference_lines
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.cli.positions import position_option
from meshfold_ops.lookup.closed_periods import Differences, close_period, list_differences
from meshfold_ops.lookup.consumers import (
    ConsumerRow,
    accept_gaps,
    change_letters,
    consumer_of,
    consumer_rows,
    effects_of,
    find_consumer,
    listed_tasks,
    submit_command,
)

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("app",)

app = typer.Typer(
    no_args_is_help=True, description="Manage consumers: handlers, pipelines, sinks and queues."
)
Name = Annotated[str, typer.Argument(description="name of the consumer")]
OfNode = Annotated[
    str,
    typer.Option(
        "--node",
        description="node of the consumer, if several nodes run one with this name and without failover",
    ),
]
Events = Annotated[
    list[str] | None,
    typer.Option("--event", description="event id of a dead letter; can be repeated; default: all"),
]

_TIME_HELP: Final = "an event time such as 2030-01-31T08:00Z, or 2h for two hours ago"


def _table(rows: list[ConsumerRow]) -> list[str]:
    if not rows:
        return ["no consumers found"]
    labels = [task_label(row.name, row.task) for row in rows]
    width = max(4, *map(len, labels))
    node_width = max(4, *(len(row.node) for row in rows))
    lines = [
        (
            f"{'NAME':<{width}}  {'KIND':<8}  {'NODE':<{node_width}}  {'LAG':>8}  {'DEAD':>5} "
            f" {'MISSED':>6}  STATE"
        )
    ]
    for label, row in zip(labels, rows, strict=True):
        state = "running" if row.running else "stopped" if row.reachable else "unreachable"
        state = "retrying" if row.retrying else state
        state += ", rewinding" if row.rewinding else ""
        state += ", failover" if row.failover else ""
        state += f", {row.pending} pending" if row.pending else ""
        state += f", {row.lost} input events lost" if row.lost else ""
        lag = "?" if row.lag is None else row.lag
        lines.append(
            f"{label:<{width}}  {row.kind:<8}  {row.node:<{node_width}}  {lag:>8}  {row.dead:>5} "
            f" {row.missed:>6}  {state}"
        )
    return lines


def _queue_lines(queue: QueueDetails) -> list[str]:
    lines = [
        f"{queue.depth} jobs in the queue, {queue.delayed} delayed, the oldest for {queue.oldest_age:.1f} s"
    ]
    for group in queue.groups:
        lines.append(
            f"group {group.name}: {group.waiting} waiting, {group.leased} leased, {group.acks} acks,"
            f" {group.redeliveries} redeliveries, {group.dead_letters} dead letters"
        )
        lines += [f"  {member}" for member in group.members]
    return lines


def _letter_lines(letter: DeadLetterRow) -> list[str]:
    time = datetime.fromtimestamp(letter.at_ms // 1000, UTC).strftime("%Y-%m-%d %H:%M:%S")
    more = f" and {letter.events - 1} more" if letter.events > 1 else ""
    group = f"  group {letter.group}" if letter.group else ""
    line = f"  {letter.event}{more}  {time}{group}  attempts {letter.attempts}  {letter.reason}"
    return [line, f"    {letter.value}"] if letter.value else [line]


def _details(rows: list[ConsumerRow]) -> list[str]:
    lines = [*_table(rows), f"reads {', '.join(rows[0].routes)}"]
    if closed_ns := max(row.closed_until_ns or 0 for row in rows):
        lines.append(f"its results before {time_text(closed_ns)} are closed")
    for row in rows:
        label = task_label(row.name, row.task)
        if counters := ", ".join(f"{what} {count}" for what, count in row.counters.items() if count):
            lines.append(f"{label}: {counters}")
        lines += [f"{label} is waiting for {origin.text}" for origin in row.waiting_for]
        if row.gaps is not None:
            lines.append(f"gaps of {label} (a rewind corrects the results of those that are filled):")
            lines += [f"  {gap.state} gap{gap.place}: {gap.text}" for gap in row.gaps.rows]
            lines += [f"  and {row.gaps.omitted} more"] * bool(row.gaps.omitted)
        lines += [] if row.queue is None else _queue_lines(row.queue)
        if row.dead and not row.running:
            lines.append(f"the dead letters of {label} are in its checkpoint: start it to see them")
    letters = [line for row in rows for letter in row.dead_letters for line in _letter_lines(letter)]
    return [*lines, "dead letters, oldest first:", *letters] if letters else lines


@app.command("ls")
@on_mesh
def ls(
    call: Invocation,
    node: Annotated[str, typer.Option("--node", description="list only the consumers of this node")] = "",
) -> None:
    """List consumers with their lag.

    Lag is the number of stored events that a consumer has not processed yet. Stopped consumers are included,
    and each partition has its own row. The state is `retrying` while the function of a consumer or the
    connection of a sink keeps failing; `meshfold status` shows the error.

    Example: meshfold consumer ls
    """

    async def operation(client: Node) -> list[ConsumerRow]:
        tasks = await listed_tasks(client)
        return await consumer_rows(client, [task for task in tasks if node in ("", task.node)])

    rows = call.run(operation)
    documents = [msgspec.to_builtins(row) for row in rows]
    for document in documents:
        del document["dead_letters"], document["waiting_for"], document["gaps"]
    call.emit({"consumers": documents}, lambda _: _table(rows))


@app.command()
@on_mesh
def show(
    call: Invocation,
    name: Name,
    node: OfNode = "",
    event: Annotated[
        str, typer.Option("--event", description="show only this dead letter, with its value")
    ] = "",
) -> None:
    """Show a consumer, with its most recent dead letters and their errors.

    It also lists the gaps in its input by device, the origins that its results are waiting for, its closed
    period and its pending repairs.

    Exits with 1 if `--event` is not one of its dead letters.

    Example: meshfold consumer show save
    """

    async def operation(client: Node) -> list[ConsumerRow]:
        return await consumer_rows(client, await find_consumer(client, name, node), letters=True, event=event)

    rows = call.run(operation)
    call.emit({"consumers": rows}, lambda _: _details(rows))
    is_missing = event and not any(row.dead_letters for row in rows)
    raise typer.Exit(ExitCode.DOES_NOT_HOLD if is_missing else ExitCode.HOLDS)


def _change_letters(
    call: Invocation, name: str, node: str, action: Literal["redrive", "discard"], events: list[str] | None
) -> None:
    is_pipeline = False

    async def operation(client: Node) -> ChangedDeadLetters:
        nonlocal is_pipeline
        tasks = await find_consumer(client, name, node)
        is_pipeline = tasks[0].kind == "pipeline"
        return await change_letters(client, tasks, action, events or None)

    changed = call.run(operation)
    done = "redriven" if action == "redrive" else "discarded"
    lines = [f"events {done}: {changed.events}"]
    if action == "redrive" and changed.events:
        lines = [
            f"events queued for another attempt: {changed.events}",
            (
                "those that fail can become dead letters again:"
                f" see `meshfold consumer show {name}{node and ' --node '}{node}`"
            ),
        ]
    if action == "redrive" and changed.events and is_pipeline:
        lines.append("they correct the results that are final; `meshfold status` names any that they cannot")
    if changed.unusable:
        lines.append(
            f"dead letters that cannot be redriven: {changed.unusable}. Their event or payload is missing,"
            " or this version cannot decode it; `meshfold consumer rewind` replays the"
            " stored events"
        )
    call.emit({"name": name, done: changed.events, "unusable": changed.unusable}, lambda _: lines)
    is_incomplete = changed.unusable or changed.letters < len(set(events or ()))
    raise typer.Exit(ExitCode.DOES_NOT_HOLD if is_incomplete else ExitCode.HOLDS)


@app.command()
@on_mesh
def redrive(call: Invocation, name: Name, node: OfNode = "", event: Events = None) -> None:
    """Queue dead letters for another attempt.

    The consumer must be running. Exits with 1 if a dead letter cannot be redriven, or if an `--event` is not
    found.

    Example: meshfold consumer redrive save
    """
    _change_letters(call, name, node, "redrive", event)


@app.command()
@on_mesh
def discard(call: Invocation, name: Name, node: OfNode = "", event: Events = None, yes: Yes = False) -> None:
    """Delete dead letters permanently.

    The consumer must be running. Exits with 1 if an `--event` is not found.

    Example: meshfold consumer discard save --yes
    """
    confirm(f"this removes dead letters of {name}", yes=yes)
    _change_letters(call, name, node, "discard", event)


@app.command("accept-loss")
@on_mesh
def accept_loss(call: Invocation, name: Name, node: OfNode = "", yes: Yes = False) -> None:
    """Stop reporting the gaps of a consumer, and those that they have caused downstream.

    Results that lack these events stay tainted STATE_PARTIAL. A rewind does not undo the acceptance. A gap is
    reported again if it grows, or if its events arrive. The consumer must be running. Exits with 1 if it has
    no gaps.

    Example: meshfold consumer accept-loss bills --yes
    """

    async def operation(client: Node) -> list[str]:
        tasks = await find_consumer(client, name, node)
        if not all(row.running for row in await consumer_rows(client, tasks)):
            raise ConfigError(
                f"the consumer {name} does not run", fix="start it: its gaps are in its checkpoint", item=name
            )
        confirm(f"the gaps of {name} will no longer be reported, and its results stay incomplete", yes=yes)
        return await accept_gaps(client, consumer=consumer_of(tasks[0]))

    accepted = call.run(operation)
    line = f"accepted the gaps of {', '.join(accepted)}" if accepted else f"{name} has no gaps"
    call.emit({"name": name, "accepted": accepted}, lambda _: [line])
    raise typer.Exit(ExitCode.HOLDS if accepted else ExitCode.DOES_NOT_HOLD)


def _whole_consumer(tasks: Sequence[ListedTask]) -> ListedTask:
    """Return the first task, with the expired and lost events of all partitions."""
    totals: dict[str, InputCount] = {}
    for count in (count for task in tasks for count in task.stored):
        known = totals.setdefault(count.route, count)
        if count.partition != known.partition:
            totals[count.route] = replace(
                known,
                expired=known.expired + count.expired,
                lost=known.lost + count.lost,
                has_uncounted_expiry=known.has_uncounted_expiry or count.has_uncounted_expiry,
            )
    progress = replace(tasks[0].progress, has_lazy_input=any(task.progress.has_lazy_input for task in tasks))
    return replace(tasks[0], stored=list(totals.values()), progress=progress)


def _retention_warning(task: ListedTask) -> str:
    """Return what a replay of this consumer lacks, or an empty string."""
    amounts = {count.route: "some" if count.has_uncounted_expiry else count.expired for count in task.stored}
    expired = [f"{amount} of {Address.parse(route).short}" for route, amount in amounts.items() if amount]
    lost = [f"{count.lost} of {Address.parse(count.route).short}" for count in task.stored if count.lost]
    fates = {"have expired": expired, "were lost": lost}
    what = " or ".join(f"{fate} ({', '.join(counts)})" for fate, counts in fates.items() if counts)
    if not what:
        return ""
    effect = "they cannot be replayed"
    if task.kind == "pipeline":
        effect = "the results that depend on them are kept, and the rebuilt state can be partial,"
        effect += " which taints later results STATE_PARTIAL"
    if any(amounts.get(route) for route in task.progress.ordered_inputs):
        effect += "; it forgets the expired rows of its table, so publish those that are still valid again"
    return f"events {what}, so {effect}"


def _replay_warning(task: ListedTask, effects: CommandEffects) -> str:
    """Return what a replay of this consumer lacks, or an empty string."""
    warnings = [_retention_warning(task)]
    if task.progress.limitation in ("actors", "live_inputs"):
        warnings.append(
            "if a live input or the timer of an actor has caused results, those are withdrawn, but not"
            " recomputed"
        )
    if task.progress.has_lazy_input:
        warnings.append(
            "its input has lazy payloads, and results that need one whose producer has evicted it or is"
            " offline are withdrawn, but not recomputed; rewind only as far back as all producers have them"
        )
    if effects.is_reordered:
        warnings.append(
            "the store has lost data, and refilled events are in another order,"
            " so joins and triggers can give other results than before; the results of refilled events"
            " are tainted ORDER_POSSIBLY_OUT_OF_ORDER, but others can differ too"
        )
    return "; ".join(filter(None, warnings))


class _Rewind(NamedTuple):
    effects: list[str]
    warning: str


async def _check_rewind(
    client: Node, tasks: Sequence[ListedTask], since_ns: int, limits: RewindLimits | None
) -> _Rewind:
    has_corrections = client.admin.policy.format_level >= CORRECTIONS_LEVEL
    raise_level = f"format level {CORRECTIONS_LEVEL}, which `meshfold upgrade finish` sets"
    if limits is not None and not has_corrections:
        raise ConfigError(f"--until, --device and --key need {raise_level}", item="--until")
    warnings = [_replay_warning(_whole_consumer(tasks), await effects_of(client, tasks, limits))]
    effects: list[str] = []
    if tasks[0].kind == "pipeline" and has_corrections:
        effects.append("it corrects the results that differ")
    elif tasks[0].kind == "pipeline":
        warnings.append(f"it only adds missing results, because replacing them needs {raise_level}")
    if since_ns < (closed_ns := tasks[0].closed_ns):
        verb = "reopens" if limits is None else "changes"
        effects.append(f"it {verb} results that are closed until {time_text(closed_ns)}")
    return _Rewind(effects, "; ".join(filter(None, warnings)))


async def _list_changes(
    call: Invocation, client: Node, tasks: Sequence[ListedTask], since_ns: int, limits: RewindLimits
) -> None:
    try:
        listed = await list_differences(client, tasks, since_ns, limits.until_ns, limits)
    except MeshfoldError as error:
        what = f"the values that would change cannot be listed: {error.what}"
        call.emit({"name": consumer_of(tasks[0]).name, "error": what}, lambda _: [what])
    else:
        call.emit(msgspec.to_builtins(listed), lambda _: difference_lines(listed, of_rewind=True))


def _seek(
    call: Invocation,
    name: str,
    node: str,
    action: SeekAction,
    since_ns: int | None = None,
    event: str = "",
    *,
    effect: str = "",
    limits: RewindLimits | None = None,
    yes: bool = True,
) -> None:
    warning = ""
    is_filtered = False

    async def operation(client: Node) -> list[CommandResult | None]:
        nonlocal warning, is_filtered
        tasks = await find_consumer(client, name, node)
        is_filtered = any(count.partition for task in tasks for count in task.stored)
        effects = [effect]
        if action == "seek_backward":
            more, warning = await _check_rewind(client, tasks, since_ns or 0, limits)
            effects += more
            if tasks[0].kind == "pipeline" and not yes:
                await _list_changes(call, client, tasks, since_ns or 0, limits or RewindLimits())
        elif action == "seek_forward" and any(task.progress.is_recomputing for task in tasks):
            warning = "if it is still replaying, its earlier results stay until you rewind it again"
        elif action == "seek_forward" and since_ns is not None:
            rows = await consumer_rows(client, tasks)
            if all(row.lag == 0 for row in rows):
                raise ConfigError(
                    f"a seek only skips forward, and {name} has no events left to skip",
                    fix=f"to process events again, run `{rewind_command(name, since_ns, node)}`",
                    item="--to",
                )
            effects.append("it does not move back, as `meshfold consumer rewind` does")
        confirm("; ".join(filter(None, [*effects, warning])), yes=yes)
        return await submit_command(client, tasks, action, since_ns, event, limits)

    responses = call.run(operation)
    results = [result for result in responses if result is not None]
    is_applied = len(results) == len(responses)
    refusals = [result.refusal for result in results if result.refusal]
    # Only one partition has the event that is to be skipped.
    refusal = refusals[0] if refusals and (not event or len(refusals) == len(responses)) else ""
    counts = [result.skipped for result in results if result.skipped is not None]
    # Unless the broker filters them, each partition counts the events of all keys.
    skipped = (sum(counts) if is_filtered else max(counts)) if len(counts) == len(responses) else None
    verb = command_name(action)
    if refusal:
        line = f"{name} cannot {verb}: {refusal}"
    elif not is_applied:
        line = (
            f"{name} will {verb} as soon as it runs and reaches a voter;"
            " `meshfold consumer cancel` cancels the command"
        )
    else:
        line = f"{name} has applied the command {verb}" + (
            f"; events skipped: {skipped}"
            if action in ("skip", "seek_forward") and skipped is not None
            else ""
        )
    outcome = {
        "name": name,
        "action": verb,
        "done": is_applied and not refusal,
        "skipped": skipped,
        "refusal": refusal,
        "warning": warning,
    }
    lines = [*[f"warning: {warning}"] * bool(warning), line]
    call.emit(outcome, lambda _: lines)
    raise typer.Exit(ExitCode.DOES_NOT_HOLD if refusal else ExitCode.HOLDS)


@app.command()
@on_mesh
def skip(
    call: Invocation,
    name: Name,
    event: Annotated[str, typer.Option("--event", description="id of the event to skip")],
    node: OfNode = "",
) -> None:
    """Skip one event of a handler or sink, and turn it into a dead letter.

    A stopped consumer applies the command when it next starts.

    Example: meshfold consumer skip save --event ID
    """
    parse_event_id(event)
    _seek(call, name, node, "skip", None, event)


def _event_time_ns(text: str, end: Literal["first", "now"] | None, option: str) -> int | None:
    """Return the event time of an option, or None for that end of the input."""
    time_ns = position_option(text, ("time",) if end is None else (end, "time"), option).event_time_ns
    if time_ns is not None and not 0 <= time_ns <= time.time_ns():
        raise ConfigError(
            f"{option} {text} is in the future or before 1970", fix="check its time zone", item=option
        )
    return time_ns


def _until_ns(text: str, since_ns: int) -> int | None:
    until_ns = _event_time_ns(text, "now", "--until")
    if until_ns is not None and until_ns <= since_ns:
        raise ConfigError("--until is not after --since", fix="swap them", item="--until")
    return until_ns


@app.command()
@on_mesh
def seek(
    call: Invocation,
    name: Name,
    to: Annotated[str, typer.Option("--to", description=f"`now`, or {_TIME_HELP}")],
    node: OfNode = "",
    yes: Yes = False,
) -> None:
    """Skip the stored events from before a time.

    The consumer keeps its state, and never moves back: `meshfold consumer rewind` does that. A stopped
    consumer applies the command when it next starts.

    Example: meshfold consumer seek save --to now --yes
    """
    if to == "first":
        raise ConfigError(
            "a seek only skips forward", fix=f"run `meshfold consumer rewind {name}`", item="--to"
        )
    effect = f"{name} will never receive the events that it skips"
    _seek(call, name, node, "seek_forward", _event_time_ns(to, "now", "--to"), effect=effect, yes=yes)


@app.command()
@on_mesh
def rewind(
    call: Invocation,
    name: Name,
    since: Annotated[str, typer.Option("--since", description=f"`first`, or {_TIME_HELP}")] = "first",
    until: Annotated[
        str, typer.Option("--until", description=f"for a pipeline: `now`, or {_TIME_HELP}")
    ] = "now",
    device: Annotated[
        str | None, typer.Option("--device", description="for a pipeline: only the results of this device")
    ] = None,
    key: Annotated[
        str | None,
        typer.Option(
            "--key",
            description="for a pipeline: only the results with this key; add --device if they have one",
        ),
    ] = None,
    node: OfNode = "",
    yes: Yes = False,
) -> None:
    """Process the stored events again, and correct the results.

    A handler or a sink receives the events from `--since` on again. A pipeline rebuilds its state from all
    stored input, recomputes its results from that time on with the present program, and publishes those that
    differ as corrections. Later pipelines, sinks and other sites follow by themselves. Results whose input
    has expired stay. Without `--yes`, the command only lists the values that would change, also as JSON.

    It reopens the closed period of this consumer from `--since` on, but none downstream. With `--until`,
    `--device` or `--key`, it corrects those results once, and the period stays closed.

    A stopped consumer applies the command when it next starts. A consumer that is rejected, or cannot read
    its checkpoint, discards the state that it cannot restore.

    Example: meshfold consumer rewind save --since 2h --yes
    """
    since_ns = _event_time_ns(since, "first", "--since")
    given = RewindLimits(_until_ns(until, since_ns or 0), device, key)
    limits = None if given == RewindLimits() else given
    effect = f"{name} will process events again"
    _seek(call, name, node, "seek_backward", since_ns, effect=effect, limits=limits, yes=yes)


@app.command()
@on_mesh
def close(
    call: Invocation,
    name: Name,
    until: Annotated[str, typer.Option("--until", description=f"the end of the period: {_TIME_HELP}")],
    node: OfNode = "",
) -> None:
    """Stop correcting the results of a pipeline from before a time.

    Late input and corrections then leave them as they are, and `meshfold consumer differences` lists what
    would have changed. The time never moves back: only `meshfold consumer rewind` reopens a period. A stopped
    consumer learns of it when it next starts.

    Example: meshfold consumer close bills --until 2026-02-01
    """
    until_ns = _event_time_ns(until, None, "--until") or 0

    async def operation(client: Node) -> tuple[int, bool]:
        return await close_period(client, await find_consumer(client, name, node), until_ns)

    closed_ns, is_done = call.run(operation)
    line = f"the results of {name} before {time_text(closed_ns)} are closed"
    line += " already; only a rewind moves that time back" * (closed_ns > until_ns)
    lines = [line, *[f"{name} applies that as soon as it runs and reaches a voter"] * (not is_done)]
    call.emit({"name": name, "closed_until_ns": closed_ns, "done": is_done}, lambda _: lines)


@app.command()
@on_mesh
def differences(
    call: Invocation,
    name: Name,
    since: Annotated[str, typer.Option("--since", description=f"`first`, or {_TIME_HELP}")] = "first",
    until: Annotated[str, typer.Option("--until", description=f"`now`, or {_TIME_HELP}")] = "now",
    node: OfNode = "",
) -> None:
    """List the closed results that differ from their stored input.

    The running pipeline recomputes them, and publishes nothing. Each line has the stored and the recomputed
    value, if you may read the output. Exits with 1 if the list is cut, or if some results could not be
    compared.

    Example: meshfold consumer differences bills --since 2026-01-01
    """
    since_ns = _event_time_ns(since, "first", "--since") or 0
    until_ns = _until_ns(until, since_ns)

    async def operation(client: Node) -> Differences:
        return await list_differences(client, await find_consumer(client, name, node), since_ns, until_ns)

    listed = call.run(operation)
    call.emit(msgspec.to_builtins(listed), lambda _: difference_lines(listed))
    is_incomplete = listed.cut_before_ns is not None or listed.unchecked or listed.unchecked_routes
    raise typer.Exit(ExitCode.DOES_NOT_HOLD if is_incomplete else ExitCode.HOLDS)


@app.command()
@on_mesh
def cancel(call: Invocation, name: Name, node: OfNode = "") -> None:
    """Cancel a pending skip, seek or rewind.

    A task that has already received the command still applies it. Exits with 1 if no command is pending.

    Example: meshfold consumer cancel save
    """

    async def operation(client: Node) -> str | None:
        tasks = await find_consumer(client, name, node)
        await client.admin.query(CONSUMER_CANCEL, consumer_of(tasks[0]))
        return next((command_name(task.command.action) for task in tasks if task.command is not None), None)

    action = call.run(operation)
    line = f"the command {action} for {name} is cancelled" if action else f"{name} has no pending command"
    call.emit({"name": name, "cancelled": action}, lambda _: [line])
    raise typer.Exit(ExitCode.HOLDS if action else ExitCode.DOES_NOT_HOLD)


@app.command()
@on_mesh
def unregister(call: Invocation, name: Name, node: OfNode = "", yes: Yes = False) -> None:
    """Unregister a stopped consumer, and cancel its pending command.

    Its checkpoint is not deleted, so the consumer can still resume. If it has failover and its last node is
    retired, results stop waiting for its outputs.

    A failover node that is waiting for this checkpoint stops waiting. It resumes from the copy at the broker
    or, if there is none, starts as a new consumer, by default at the first event. `--yes` is required if such
    a node might exist.

    Example: meshfold consumer unregister save --yes
    """
    from meshfold_mesh.member.consumer_names import TaskName

    async def operation(client: Node) -> list[str]:
        tasks = await find_consumer(client, name, node)
        if running := [row.node for row in await consumer_rows(client, tasks) if row.running]:
            raise ConfigError(f"{name} runs on {running[0]}", fix="stop it first", item=name)
        if any(task.may_fail_over and not task.failover for task in tasks):
            confirm(
                f"a node that waits for this checkpoint of {name} may start at the first event and publish"
                " duplicate results",
                yes=yes,
            )
        await client.admin.query(CONSUMER_UNREGISTER, consumer_of(tasks[0]))
        return [TaskName(name, task.task).changelog.address for task in tasks if task.failover]

    changelogs = call.run(operation)
    lines = [f"{name} is no longer listed"]
    if changelogs:
        lines.append(
            "its checkpoints stay at the broker, and `meshfold status` reports them, until you remove them:"
        )
        lines += [f"  meshfold route purge {changelog} --yes" for changelog in changelogs]
    call.emit({"name": name, "changelogs": changelogs}, lambda _: lines)
