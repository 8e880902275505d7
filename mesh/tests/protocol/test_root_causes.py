"""An outage is one problem, with what follows from it beneath it."""

from mesh.tests.support.healthy_node import well
from meshfold_mesh.protocol.findings import findings
from meshfold_mesh.protocol.problem import Problem, ProblemKind, lines_of
from meshfold_mesh.protocol.report import Report
from meshfold_mesh.protocol.root_causes import by_root_cause


def reporting(name: str, *texts: str) -> Report:
    return well(name, problems=[Problem(ProblemKind.NODE, name, text, f"{name}: {text}") for text in texts])


def grouped(*reports: Report, silent: tuple[str, ...] = ()) -> list[Problem]:
    by_name = {report.name: report for report in reports}
    return by_root_cause(findings(by_name, silent, ["hub"]), by_name, ["hub"])


def test_what_fails_without_the_voter_is_listed_once_beneath_it() -> None:
    reports = [
        reporting(
            f"site-{number}",
            "keys and grants not refreshed: hub is not connected, or not ready for `challenge`",
            f"confirmation of site-{number}/line/kwh: hub did not answer `durable_generation` within 5 s",
            f"no voter has confirmed the policy for {10 + number} s: its grace period ends in 59 min",
        )
        for number in range(7)
    ]
    problems = grouped(*reports, reporting("till", "the printer has no paper"), silent=("hub: timeout",))
    assert lines_of(problems, "error") == [
        "no voter of the control log responds",
        "till: the printer has no paper",
    ]
    assert [text for problem in problems for text in problem.consequences] == [
        "site-0: confirmation of site-0/line/kwh: no response (and 6 similar)",
        "site-0: keys and grants not refreshed: no response (and 6 similar)",
        "site-0: no voter has confirmed the policy for 10 s: its grace period ends in 59 min (and 6 similar)",
    ]
    assert ProblemKind.UNANSWERED in [problem.kind for problem in problems]


def test_a_failed_request_follows_only_from_a_node_that_is_gone() -> None:
    hub = well(problems=[Problem(ProblemKind.SILENT, "edge", "", "edge is silent")])
    panel = reporting(
        "panel", "reading: edge did not answer `retained`", "keys: hub did not answer `challenge`"
    )
    assert [(problem.text, problem.consequences) for problem in grouped(hub, panel)] == [
        ("edge is silent", ("panel: reading: no response",)),
        ("panel: keys: hub did not answer `challenge`", ()),
    ]
