"""Which problems follow from which reports."""

import msgspec
import pytest
from msgspec.structs import replace

from mesh.tests.support.healthy_node import CONTROL, FLOW, QUEUE, well
from meshfold.core.errors import FrameRejected
from meshfold_mesh.protocol.elections import GroupRow
from meshfold_mesh.protocol.findings import backlog_problems, findings
from meshfold_mesh.protocol.flow_totals import FlowTotals, readings_of, totals_of
from meshfold_mesh.protocol.gaps import GapRow, TaskGaps
from meshfold_mesh.protocol.leaders import groups_of
from meshfold_mesh.protocol.problem import (
    FAILED,
    LISTED_MAX,
    ROUTES_LISTED_MAX,
    Problem,
    ProblemKind,
    shortlist,
    without_free_text,
)
from meshfold_mesh.protocol.report import (
    REPORT,
    ConnectorRow,
    DiskSpace,
    Report,
    SavedTask,
    TaskRow,
    VoterReport,
    truncated_report,
)
from meshfold_mesh.protocol.route_rows import Rows

LOST = TaskGaps([GapRow("lost", "open")])


def lines(*reports: Report, voters: tuple[str, ...] = ("hub",)) -> list[str]:
    return [problem.line for problem in findings({report.name: report for report in reports}, (), voters)]


def test_a_mesh_that_is_well_has_no_problem() -> None:
    assert lines(well(), well("edge")) == []


@pytest.mark.parametrize(
    ("report", "kind", "severity"),
    [
        (well("edge", grants=0), ProblemKind.GRANTS, "error"),
        (well("edge", connected=False), ProblemKind.BROKER, "error"),
        (well("edge", echo_age_s=9.0), ProblemKind.PROGRESS, "error"),
        (well("edge", disk=DiskSpace(2**20, 2**34)), ProblemKind.DISK, "error"),
        (well("edge", delay_ms=900), ProblemKind.LOAD, "warning"),
        (well("edge", failures=3), ProblemKind.FAILURES, "warning"),
        (well("edge", spans={"dropped": 1}), ProblemKind.SPANS, "warning"),
        (well("edge", totals=FlowTotals(unexplained=1)), ProblemKind.UNEXPLAINED, "warning"),
        (
            well("edge", tasks=[TaskRow("j", "sums", "main", {"missed": 2}, {}, gaps=LOST)]),
            ProblemKind.TASKS,
            "warning",
        ),
        (well("edge", campaigns={"line-7": 9.0}), ProblemKind.VOTERS, "error"),
    ],
)
def test_a_figure_out_of_bounds_is_one_problem_of_its_node(
    report: Report, kind: ProblemKind, severity: str
) -> None:
    (problem,) = findings({"hub": well(), "edge": report}, (), ["hub"])
    assert (problem.kind, problem.node, problem.severity) == (kind, "edge", severity)
    assert "edge" in problem.text


def test_a_node_that_does_not_answer_is_a_problem_and_errors_come_first() -> None:
    problems = findings({"hub": well(failures=1)}, ["edge: it fell silent"], ["hub"])
    assert [(problem.kind, problem.node) for problem in problems] == [
        ("unanswered", "edge"),
        ("failures", "hub"),
    ]


def test_what_a_node_says_is_wrong_with_others_stands_under_its_name() -> None:
    hub = well(problems=[Problem(ProblemKind.SILENT, "edge", "", "edge is silent")])
    lies = [
        Problem(ProblemKind.VOTERS, "hub", "", "voter hub is lost"),
        Problem(ProblemKind.NODE, "", "", "intruder: no room"),
    ]
    problems = findings({"hub": hub, "intruder": well("intruder", problems=lies)}, (), ["hub"])
    assert [(problem.kind, problem.node, problem.text) for problem in problems] == [
        ("silent", "edge", "edge is silent"),
        ("node", "intruder", "intruder: no room"),
        ("node", "intruder", "intruder: voter hub is lost"),
    ]


def test_a_node_that_answers_is_not_called_silent() -> None:
    hub = well(problems=[Problem(ProblemKind.SILENT, "edge", "", "edge is silent", "retire it")])
    assert lines(hub) == ["edge is silent; retire it"]
    (line,) = lines(hub, well("edge"))
    assert (
        line.startswith("hub receives no heartbeats from edge, although edge responds to queries")
        and "retire" not in line
    )


def test_a_leader_counts_only_with_a_majority_of_real_voters() -> None:
    claim = VoterReport([replace(CONTROL, leader="edge", term=99)], has_elections=True)
    assert groups_of({"hub": well(), "edge": well("edge", voter=claim)}, ["hub"])[0].leader == "hub"
    assert lines(well("edge", voter=claim)) == ["no voter of the control log responds"]
    assert lines(well(), voters=("hub", "b", "c")) == [
        "control has no leader: 1 of 3 voters respond",
        "voter b does not respond",
        "voter c does not respond",
    ]
    assert "elections are unknown" in lines(well(voter=VoterReport([CONTROL])))[0]


def test_a_task_with_a_state_needs_a_node_that_runs_it_or_waits_to() -> None:
    election = "consumers/sums/main"
    row = GroupRow(election, "election", "edge", 1, 1, None)
    hub = well(voter=VoterReport([CONTROL, row], True, [SavedTask("sums/main", election, "changelog")]))
    assert lines(hub, well("edge", leads=[election])) == []
    assert lines(hub, well("edge", campaigns={election: 0.1})) == []
    assert lines(hub, well("edge"))[0].startswith("no node is known to run sums/main")


def test_the_reports_of_one_process_say_nothing_about_the_voters() -> None:
    assert findings({"edge": well("edge")}) == []


def test_a_report_lists_some_problems_of_each_kind_and_counts_the_others() -> None:
    slow = [replace(FLOW, route=f"edge/plant/tag-{number}", pending=10**6) for number in range(1000)]
    warnings = [Problem(ProblemKind.APP, "hub", str(number), "slow", "", "warning") for number in range(100)]
    error = Problem(ProblemKind.APP, "hub", "db", "down")
    listed = shortlist(
        "hub",
        [*backlog_problems("hub", Rows(flow=slow)), *warnings, error],
        {(ProblemKind.NODE, "warning"): 7},
    )
    assert error in listed and len(listed) == (ROUTES_LISTED_MAX + 1) + (LISTED_MAX + 1) + 1
    for kind, count in ((ProblemKind.BACKLOG, 1000), (ProblemKind.APP, 101)):
        assert sum(problem.count for problem in listed if problem.kind == kind) == count
    assert (
        listed[-1].severity == "warning" and "7 reports" in listed[-1].text and "not known" in listed[-1].text
    )


def test_errors_and_warnings_that_are_not_listed_are_counted_apart() -> None:
    warnings = [Problem(ProblemKind.APP, "hub", f"w{number}", "slow", "", "warning") for number in range(9)]
    errors = [Problem(ProblemKind.APP, "hub", f"e{number}", "down") for number in range(LISTED_MAX + 2)]
    rest = shortlist("hub", [*warnings, *errors], {})[LISTED_MAX:]
    assert [(problem.severity, problem.count) for problem in rest] == [("error", 2), ("warning", 9)]


def test_problems_with_one_text_stay_apart_and_an_error_wins() -> None:
    freezer = Problem(ProblemKind.APP, "hub", "freezer", "hub: too warm")
    mild = replace(freezer, severity="warning")
    problems = findings({"hub": well(problems=[freezer, mild, replace(mild, subject="dock")])})
    assert [(problem.severity, problem.text) for problem in problems] == [
        ("error", "hub: too warm (freezer)"),
        ("warning", "hub: too warm (dock)"),
    ]


def test_the_failure_of_a_member_is_free_text() -> None:
    failed = Problem(ProblemKind.SILENT, "edge", FAILED, "edge has failed and stopped: door code 4711")
    assert without_free_text("hub", [failed]) == [replace(failed, text="edge has failed and stopped")]


def test_a_name_in_a_report_cannot_be_a_sentence() -> None:
    for name in ("problem: hub has failed", "line\n", ""):
        task = TaskRow("j", "sums", name, {}, {})
        for lie in (well(campaigns={name: 0.0}), well(leads=[name]), well(tasks=[task])):
            with pytest.raises(FrameRejected):
                REPORT.decode_response(msgspec.json.encode(lie), "hub")


def test_a_report_may_have_unknown_fields_but_no_impossible_measurements() -> None:
    fields = msgspec.to_builtins(well())
    assert REPORT.decode_response(msgspec.json.encode(fields | {"later": 1}), "hub") == well()
    for lie in ({"now_ms": 10**400}, {"echo_age_s": -1.0}, {"host": "x" * 10_000}):
        with pytest.raises(FrameRejected):
            REPORT.decode_response(msgspec.json.encode(fields | lie), "hub")


def test_a_reading_and_the_totals_agree_on_what_is_lost_and_what_waits() -> None:
    flow = [replace(FLOW, dropped={"link_loss": 5, "sampled": 100}, refetched=2)]
    queues = [replace(QUEUE, route=FLOW.route, dropped={"overflow_oldest": 9, "coalesced": 100})]
    (reading,) = readings_of(flow, queues)
    totals = totals_of(flow, queues)
    assert reading.losses == {"link_loss": 3, "overflow_oldest (stream)": 9}
    assert (reading.lost, reading.lag) == (totals.lost, totals.pending) == (12, 7)


@pytest.mark.parametrize("field", ["tasks", "connectors", "declares", "campaigns", "leads"])
def test_a_long_list_is_rejected_unless_its_sender_truncates_it(field: str) -> None:
    names = [f"n{number}" for number in range(3000)]
    lists = {
        "tasks": [TaskRow("j", name, "main", {}, {"dead_letters": int(name == "n2999")}) for name in names],
        "connectors": [ConnectorRow(name, "sink", "j", "connected", {}) for name in names],
        "campaigns": dict.fromkeys(names, 0.0) | {"n2999": 60.0},
    }
    report = replace(well(), **{field: lists.get(field, names)})
    with pytest.raises(FrameRejected):
        REPORT.decode_response(msgspec.json.encode(report), "hub")
    received = REPORT.decode_response(msgspec.json.encode(truncated_report(report)), "hub")
    warning = f"hub: its report lists only {len(getattr(received, field))} of 3000 entries in `{field}`"
    assert set(lines(received)) == {*lines(report), warning}
