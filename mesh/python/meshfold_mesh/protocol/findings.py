"""Derives problems from the reports of nodes.

Only this module and `consumer_findings` decide what counts as a problem. Otherwise the tools would disagree.
A problem that follows from a monotonic counter, or that clears by itself, is only a warning, because one
exception would fail `status` until its node restarts.
"""

import shlex
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

from msgspec import structs

from meshfold_mesh.base.durations import duration_text
from meshfold_mesh.protocol.consumers import task_label
from meshfold_mesh.protocol.field_types import TEXT_CHARS_MAX
from meshfold_mesh.protocol.flow_totals import backlogs_of, lag_text, reader_of
from meshfold_mesh.protocol.gaps import gap_problem, rewind_command
from meshfold_mesh.protocol.leaders import control_of, groups_of, responding_voters
from meshfold_mesh.protocol.link_report import LinkSummary
from meshfold_mesh.protocol.problem import Problem, ProblemKind
from meshfold_mesh.protocol.report import Report, SavedTask, TaskRow
from meshfold_mesh.protocol.route_rows import Rows
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_mesh.protocol.summary import NodeSummary

__all__ = (
    "DISK_BYTES_MIN",
    "backlog_problems",
    "bridge_problem",
    "dead_letter_problem",
    "findings",
)

DISK_BYTES_MIN: Final = 256 * 1024 * 1024
#: The seconds by which a node's own heartbeat may come back late.
ECHO_DELAY_S_MAX: Final = 3.0
#: An event loop delay above this endangers leases.
DELAY_MS_MAX: Final = 500
#: Seconds after which an election with candidates and no leader is a problem.
LEADERLESS_S: Final = 5.0
#: A bridge is stuck if it has pending events and sent none for this long.
STALL_S_MAX: Final = 5.0
#: A reader is lagging if its pending events would take longer than this at its current rate.
BACKLOG_S_MAX: Final = 10
#: A queue inside a node has a backlog if it holds more events than this, and more than arrive in one second.
WAITING_MAX: Final = 10
#: An outage of less than eight days makes no event late, so the advice is only about order.
#: Results that wait this long for their correction are reported.
REPAIR_WAIT_S: Final = 3600
DAY_MS: Final = 86_400_000
#: For each kind in `Report.expires_ms`: its display name, how many days before expiry it should have been
#: renewed, and the advice.
_OVERDUE: Final = {
    "issuer": (
        "the validity of the issuers",
        45,
        "start the voters that are offline, and check their clocks",
    ),
    "identity": ("its identity", 45, "check that it can reach a voter"),
    "join_token": (
        "the last token of a fleet",
        7,
        "if more nodes are to join, run `meshfold node invite` again",
    ),
}
#: The maximum nodes that a problem lists for each version.
NAMES_MAX: Final = 5
#: The kinds that a node may report. A node must not be able to present its own text as a conclusion of the
#: requester.
_LISTED_KINDS: Final = frozenset(
    (
        ProblemKind.NODE,
        ProblemKind.APP,
        ProblemKind.DECLARATION,
        ProblemKind.SILENT,
        ProblemKind.CLOCK,
        ProblemKind.CLONE,
        ProblemKind.RESTORED,
        ProblemKind.DORMANT,
        ProblemKind.RETIRED_AUTHOR,
        ProblemKind.EXPIRING,
        ProblemKind.CONTROL_LOG,
        ProblemKind.BRIDGE,
        ProblemKind.BACKLOG,
        ProblemKind.BUDGET,
        ProblemKind.VERSIONS,
    )
)


def findings(
    reports: Mapping[str, Report],
    silent: Iterable[str] = (),
    voters: Collection[str] | None = None,
    healthy: Mapping[str, NodeSummary] | None = None,
) -> list[Problem]:
    """Return the distinct problems in the reports, errors first and then sorted by text.

    :param reports: the reports by node name
    :param silent: the nodes that did not respond, each as its name, a colon and the reason
    :param voters: the voters' names, taken from their signed identities. Only voters may report problems of
        other nodes. Pass None for the reports of your own nodes: they are then trusted, and no conclusions
        are drawn about the rest of the mesh
    :param healthy: by name, the nodes that were not queried because they are healthy
    """
    problems = [
        Problem(ProblemKind.UNANSWERED, text.partition(":")[0], "", f"no response from {text}")
        for text in silent
    ]
    all_answered = not problems
    for name, report in reports.items():
        believed = voters is None or name in voters
        problems += (_listed(problem, name, reports, believed=believed) for problem in report.problems)
        problems += _of_connection(report)
        problems += _of_machine(report)
        problems += _of_credentials(report)
        problems += _of_losses(report)
        for link in report.links:
            problems += _of_link(name, link)
    problems += _of_consumers(reports)
    problems = [_with_way_to_commands(problem, reports.get(problem.node)) for problem in problems]
    if voters is not None:
        problems += _of_voters(reports, voters)
        problems += _of_versions({**(healthy or {}), **reports})
        problems += _of_format_level(reports, voters)
        problems += _of_elections(reports, voters, all_answered=all_answered)
    return sorted(_distinct(problems), key=lambda problem: (problem.severity != "error", problem.line))


def _with_way_to_commands(problem: Problem, report: Report | None) -> Problem:
    if report is None or not report.standalone or "`" not in problem.line:
        return problem
    command = f"meshfold up --empty --state-dir {shlex.quote(report.standalone)}"
    way = f"commands need a mesh, so first run `{command}`, and restart the gateway"
    return structs.replace(problem, fix=f"{problem.fix}; {way}" if problem.fix else way)


def _distinct(problems: list[Problem]) -> Iterator[Problem]:
    """Yield each problem once, as an error if any report rates it as one.

    If several problems have the same text, their subjects are appended.
    """
    unique: dict[tuple[str, str], Problem] = {}
    for problem in problems:
        key = (problem.subject, problem.line)
        if key not in unique or problem.severity == "error":
            unique[key] = problem
    alike = Counter(line for _, line in unique)
    for problem in unique.values():
        if problem.subject and alike[problem.line] > 1:
            yield structs.replace(problem, text=f"{problem.text} ({problem.subject})")
        else:
            yield problem


def _listed(problem: Problem, sender: str, answering: Collection[str], *, believed: bool) -> Problem:
    """Return a reported problem in the form that the requester should see."""
    kind = problem.kind if problem.kind in _LISTED_KINDS else ProblemKind.NODE
    problem = structs.replace(problem, kind=kind, consequences=())
    if not believed:
        # The text may be false, so attribute it to its sender.
        text = f"{sender}: {problem.text.removeprefix(f'{sender}: ')}"
        return structs.replace(problem, node=sender, text=text)
    if problem.kind == ProblemKind.SILENT and problem.node != sender and problem.node in answering:
        text = (
            f"{sender} receives no heartbeats from {problem.node},"
            f" although {problem.node} responds to queries"
        )
        return structs.replace(
            problem, text=text, fix="unless it has just started, check the network between them"
        )
    return problem


def _of_connection(report: Report) -> Iterator[Problem]:
    """Yield connection problems. A node is healthy only if its own heartbeats return through the broker."""
    name = report.name
    if report.standalone:
        return
    if not report.grants:
        yield Problem(
            ProblemKind.GRANTS, name, "", f"{name}: it holds no grant", "see `meshfold grant issue`"
        )
    if not report.connected:
        yield Problem(ProblemKind.BROKER, name, "", f"{name}: not connected to the broker")
    if report.echo_age_s is None:
        yield Problem(
            ProblemKind.PROGRESS,
            name,
            "",
            f"{name}: none of its heartbeats has come back through the broker yet",
        )
    elif report.echo_age_s > report.heartbeat_s + ECHO_DELAY_S_MAX:
        text = f"{name}: its last heartbeat came back {report.echo_age_s:.1f} s ago"
        yield Problem(ProblemKind.PROGRESS, name, "", text, "check the broker, and the load of the node")


def _of_machine(report: Report) -> Iterator[Problem]:
    name = report.name
    if report.disk is not None and report.disk.free < DISK_BYTES_MIN:
        text = f"{name} has {report.disk.free // 2**20} MiB of disk space left for its state"
        yield Problem(ProblemKind.DISK, name, "", text, "free some disk space")
    if report.delay_ms > DELAY_MS_MAX:
        text = f"the event loop of {name} was {report.delay_ms} ms late"
        fix = (
            "move blocking calls to a thread, run apps outside the voters, or reduce the load on the machine"
        )
        yield Problem(ProblemKind.LOAD, name, "", text, fix, "warning")


def _of_credentials(report: Report) -> Iterator[Problem]:
    name = report.name
    for kind, (what, days, fix) in () if report.standalone else _OVERDUE.items():
        if kind not in report.expires_ms:
            continue
        left_ms = report.expires_ms[kind] - report.now_ms
        if left_ms < days * DAY_MS:
            when = f"expires in less than {left_ms // DAY_MS + 1} days" if left_ms >= 0 else "has expired"
            yield Problem(ProblemKind.EXPIRING, name, kind, f"{name}: {what} {when}", fix, "warning")


def _of_link(name: str, link: LinkSummary) -> Iterator[Problem]:
    """Yield the problems of a link. A site may be offline for as long as the rules allow."""
    start = f"{name}: the link to {link.site}"
    fix = f"see `meshfold link show {link.site}`"
    waiting = link.outgoing.backlog + link.incoming.backlog
    if link.state in ("waiting", "offline"):
        if link.state == "waiting" and link.reason:
            yield Problem(ProblemKind.LINK, name, link.site, f"{start} has never worked: {link.reason}", fix)
        elif link.overdue_s:
            text = f"{start} has received nothing for {duration_text(int(link.silent_s) * 1000)}"
            text += f", and {waiting} events are waiting" if waiting else ""
            text += f" ({link.reason})" if link.reason else ""
            fix = "check that site and its network connection, or raise `offline_max` in rules.toml"
            yield Problem(ProblemKind.LINK, name, link.site, text, fix)
    elif link.state == "lagging":
        text = f"{start} is lagging: {waiting} events are waiting"
        yield Problem(ProblemKind.LINK, name, link.site, text, fix, "warning")
    elif link.state != "current":
        text = f"{start} is {link.state}" + (f": {link.reason}" if link.reason else "")
        yield Problem(ProblemKind.LINK, name, link.site, text, fix)
    if missed := link.outgoing.missed + link.incoming.missed:
        text = f"{start} has dropped {missed} events"
        yield Problem(ProblemKind.LINK, name, f"{link.site} missed", text, fix, "warning")


def dead_letter_problem(node: str, row: TaskRow, tasks: Sequence[TaskRow] = ()) -> Problem | None:
    """Return the problem of a task that has dead letters, if it has any.

    :param tasks: all tasks of its consumer, if they are known. A command applies to all of them
    """
    if not (count := row.gauges.get("dead_letters")):
        return None
    label = task_label(row.consumer, row.task)
    text = f"{node}: the consumer {label} has dead letters: {count}"
    option = "" if row.failover else f" --node {node}"
    command = f"meshfold consumer redrive {row.consumer}{option}"
    fix = f"fix the error that `consumer show` prints, and run `{command}`"
    if tasks and all(own.gauges.get("dead_letters_late") for own in tasks if own.gauges.get("dead_letters")):
        text += ", which were redriven after their windows had closed"
        if rewinds := [own.gaps.rewind_ns for own in tasks if own.gaps and own.gaps.rewind_ns is not None]:
            command = rewind_command(row.consumer, min(rewinds), "" if row.failover else node)
            fix = f"to recompute the results, run `{command}`"
        else:
            fix = f"to give them up, run `meshfold consumer discard {row.consumer}{option}`"
    if row.gauges.get("dead_letters_full"):
        text += "; its dead-letter store is full, so it waits until some are redriven or discarded"
    return Problem(ProblemKind.DEAD_LETTERS, node, label, text, fix)


def _of_losses(report: Report) -> Iterator[Problem]:
    """Yield warnings, not errors, because these counters never decrease."""
    name = report.name
    if report.failures:
        text = f"exceptions in observers or operators since the start: {report.failures} at {name}"
        yield Problem(ProblemKind.FAILURES, name, "", text, "see `meshfold status --exceptions`", "warning")
    if report.totals.unexplained:
        text = f"{name}: {report.totals.unexplained} events are unexplained"
        yield Problem(ProblemKind.UNEXPLAINED, name, "", text, "see `meshfold status --flow`", "warning")
    yield from _of_task_losses(report)
    yield from _of_spans(report)


def _of_task_losses(report: Report) -> Iterator[Problem]:
    name = report.name
    for row in report.tasks:
        counters = Counter(row.counters)
        task = f"{row.consumer}/{row.task}"
        if commits := counters["lost_commits"]:
            text = f"{name}: {task}: {commits} commits lost since the consumer was first declared"
            fix = "read the logs of the nodes that ran it, and check its outputs for duplicates"
            yield Problem(ProblemKind.TASKS, name, task, text, fix, "warning")
        if "invalid" in row.recent_losses and (invalid := counters["invalid"]):
            text = f"{name}: {task}: invalid values skipped beyond their producers' budgets: {invalid}"
            fix = "they stay in the route: to read them with a corrected type, use `meshfold consumer rewind`"
            yield Problem(ProblemKind.TASKS, name, f"{task} invalid", text, fix, "warning")
        if "reordered" in row.recent_losses and (reordered := counters["reordered"]):
            text = (
                f"{name}: {task}: its results depend on the order of {reordered} events that were refilled,"
                " or that a link has delivered out of order"
            )
            fix = "check the results with the taint ORDER_POSSIBLY_OUT_OF_ORDER, and those just before them"
            yield Problem(ProblemKind.TASKS, name, f"{task} reordered", text, fix, "warning")


def _of_consumers(reports: Mapping[str, Report]) -> Iterator[Problem]:
    """Yield the dead letters of each task, and one warning for the gaps of all partitions of a consumer."""
    consumers: dict[tuple[str, str], list[tuple[str, TaskRow]]] = {}
    for name, report in sorted(reports.items()):
        for row in report.tasks:
            consumers.setdefault((row.consumer, "" if row.failover else name), []).append((name, row))
    for (consumer, owner), rows in consumers.items():
        tasks = [row for _, row in rows]
        yield from filter(None, (dead_letter_problem(reports[name].name, row, tasks) for name, row in rows))
        if node_gaps := [(name, row.gaps) for name, row in rows if row.gaps is not None]:
            yield gap_problem(node_gaps[0][0], consumer, [gaps for _, gaps in node_gaps], failover=not owner)
        if stale := [(name, row) for name, row in rows if "stale_since_s" in row.gauges]:
            yield _stale_problem(stale[0][0], [row for _, row in stale], owner)
        if overdue := [
            name for name, row in rows if row.gauges.get("repair_wait_seconds", 0) >= REPAIR_WAIT_S
        ]:
            text = f"{overdue[0]}: results of {consumer} have waited for their correction for over an hour"
            fix = (
                "see its log. If it is overloaded, add partitions, or store an intermediate result in a route"
            )
            yield Problem(ProblemKind.TASKS, overdue[0], f"{consumer} repairs", text, fix, "warning")


def _stale_problem(node: str, tasks: Sequence[TaskRow], owner: str) -> Problem:
    """Return the warning for tasks that have skipped corrections without having declined them."""
    consumer = tasks[0].consumer
    kind = tasks[0].kind
    count = sum(task.counters.get("skipped_corrections", 0) for task in tasks)
    text = f"{node}: the {kind} {consumer} has outdated values, because it skips corrections: {count}"
    fix = "declare it with corrections=True to get further ones, or with corrections=False to decline them"
    if kind != "queue":
        since_ns = min(task.gauges["stale_since_s"] for task in tasks) * 10**9
        fix = f"to send it the current values, run `{rewind_command(consumer, since_ns, owner)}`; {fix}"
    return Problem(ProblemKind.TASKS, node, f"{consumer} corrections", text, fix, "warning")


def _of_spans(report: Report) -> Iterator[Problem]:
    name = report.name
    spans = Counter(report.spans)
    fates = {"not accepted by the collector": spans["failed"], "dropped": spans["dropped"]}
    if lost := ", ".join(f"{count} {fate}" for fate, count in fates.items() if count):
        fix = "lower the sampling rate with OTEL_TRACES_SAMPLER"
        # A node with neither exports nor failures may have no collector at all; only its own buffer was full.
        if spans["failed"] or spans["exported"]:
            fix = f"check the trace collector, or {fix}"
        yield Problem(ProblemKind.SPANS, name, "", f"{name}: spans were lost: {lost}", fix, "warning")


def _of_versions(reports: Mapping[str, Report | NodeSummary]) -> Iterator[Problem]:
    """Yield version differences as warnings, because every rolling upgrade has them for a while."""
    programs: dict[str, dict[str, list[str]]] = {}
    for name, report in sorted(reports.items()):
        programs.setdefault("Meshfold", {}).setdefault(report.version, []).append(name)
        if report.app:
            programs.setdefault(f"the app {report.app}", {}).setdefault(report.app_version, []).append(name)
    for program, versions in programs.items():
        if len(versions) > 1:
            places = (f"{version or 'unknown'} at {_some(names)}" for version, names in versions.items())
            text = f"nodes run different versions of {program}: {'; '.join(places)}"[:TEXT_CHARS_MAX]
            yield Problem(ProblemKind.VERSIONS, "", program, text, "finish the upgrade", "warning")


def _of_format_level(reports: Mapping[str, Report], voters: Collection[str]) -> Iterator[Problem]:
    level = max((report.format_level for name, report in reports.items() if name in voters), default=None)
    if level is not None and all(report.newest_level > level for report in reports.values()):
        text = f"the running nodes are upgraded, but the mesh still writes format level {level}"
        fix = "when you no longer need a rollback, run `meshfold upgrade finish`"
        yield Problem(ProblemKind.VERSIONS, "", "format level", text, fix, "warning")


def _some(names: list[str]) -> str:
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return ", ".join(names[:NAMES_MAX]) + more


def _of_voters(reports: Mapping[str, Report], voters: Collection[str]) -> Iterator[Problem]:
    answering = responding_voters(reports, voters)
    if not answering:
        yield Problem(ProblemKind.VOTERS, "", GROUP, "no voter of the control log responds")
        return
    for name in sorted(set(voters) - set(answering)):
        yield Problem(ProblemKind.VOTERS, name, GROUP, f"voter {name} does not respond")
    leader = control_of(groups_of(reports, voters)).leader
    if leader is None:
        text = f"{GROUP} has no leader: {len(answering)} of {len(voters)} voters respond"
        yield Problem(ProblemKind.VOTERS, "", GROUP, text)
    elif not any(voter.has_elections for voter in answering.values()):
        text = f"the leaders of elections are unknown: no majority responded to {leader} in time"
        yield Problem(ProblemKind.VOTERS, leader, "elections", text, "try again")


def _of_elections(
    reports: Mapping[str, Report], voters: Collection[str], *, all_answered: bool
) -> Iterator[Problem]:
    groups = groups_of(reports, voters)
    for group in groups:
        for name in group.candidates:
            wait_s = reports[name].campaigns[group.group]
            if wait_s >= LEADERLESS_S:
                text = f"{name}: has waited {wait_s:.0f} s for a leader of {group.group}"
                yield Problem(
                    ProblemKind.VOTERS,
                    name,
                    group.group,
                    text,
                    "check that the voters are running and are not overloaded",
                )
    taken = {group.group for group in groups}
    for voter in responding_voters(reports, voters).values():
        for saved in voter.saved_tasks:
            if voter.has_elections and saved.election not in taken:
                yield _idle_task(saved, reports, all_answered=all_answered)


def _idle_task(saved: SavedTask, reports: Mapping[str, Report], *, all_answered: bool) -> Problem:
    """Return the problem of an idle task. It advises deleting the state only if no node can still need it."""
    consumer = saved.task.rpartition("/")[0]
    if declaring := ", ".join(name for name, report in reports.items() if consumer in report.declares):
        text = f"no node is known to run {saved.task}, which is declared by {declaring}"
        return Problem(
            ProblemKind.IDLE_TASK,
            "",
            saved.task,
            text,
            "unless it is starting, see the problems of these nodes",
        )
    text = (
        f"no node is known to run {saved.task}: unless one is starting,"
        " start a node that declares the consumer"
    )
    fix = (
        "only if the consumer is no longer needed, remove its state:"
        f" `meshfold route purge {saved.changelog} --yes`"
    )
    return Problem(ProblemKind.IDLE_TASK, "", saved.task, text, fix if all_answered else "")


# Route rows are too large for a report, so each node applies the following functions to its own rows and
# reports the results.


def bridge_problem(node: str, subject: str, state: str, stalled_s: float) -> Problem | None:
    """Return the problem of a bridge that has failed or is stuck, if any.

    :param subject: its name, such as `bridge out edge/host/cpu`
    """
    if state == "failed":
        return Problem(
            ProblemKind.BRIDGE, node, subject, f"{node}: {subject}: failed", "read the log of the node"
        )
    if state != "closed" and stalled_s > STALL_S_MAX:
        return Problem(
            ProblemKind.BRIDGE,
            node,
            subject,
            f"{node}: {subject}: events are waiting, but none was sent for {stalled_s:.1f} s",
        )
    return None


def backlog_problems(node: str, rows: Rows) -> list[Problem]:
    """Return warnings for a node's routes whose pending events drain slowly or not at all."""
    texts: dict[str, str] = {}
    for row in rows.flow:
        if not row.ended and row.pending > BACKLOG_S_MAX * max(1, row.rate_hz):
            texts[
                (
                    f"{row.pending} events of {row.route} are waiting for {node},"
                    f" which receives {row.rate_hz:.1f}/s"
                )
            ] = row.route
        if row.lag_s > BACKLOG_S_MAX or row.lag_unknown:
            texts[f"{reader_of(row)} reads {row.route} {lag_text(row)}"] = row.route
    texts |= {backlog.text: backlog.route for backlog in backlogs_of({node: rows})}
    rates = {row.route: row.rate_hz for row in rows.flow}
    for queue in rows.queues:
        if queue.waiting > max(WAITING_MAX, rates.get(queue.route, 0)):
            texts[f"{queue.waiting} events of {queue.route} are waiting in a {queue.kind} of {node}"] = (
                queue.route
            )
    fix = "see `meshfold route top --sort lag`"
    return [Problem(ProblemKind.BACKLOG, node, route, text, fix, "warning") for text, route in texts.items()]
