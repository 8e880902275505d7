"""What `status --checks` says of the receiver of traces."""

import socket

import pytest

from mesh.tests.support.healthy_node import well
from meshfold_mesh.protocol.findings import findings
from meshfold_ops.cli.check import CheckResult
from meshfold_ops.cli.checks import exporter_check
from meshfold_ops.cli.problem_checks import problem_checks


def spans_check(counters: dict[str, dict[str, int]]) -> CheckResult:
    reports = {name: well(name, spans=spans) for name, spans in counters.items()}
    checks = problem_checks(findings(reports), reports, ["hub"])
    return next(check for check in checks if check.name == "spans")


def test_without_a_receiver_traces_are_off_and_that_is_fine() -> None:
    check = exporter_check({})
    assert check.ok
    assert "disabled" in check.detail


def test_a_receiver_that_listens_is_named() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = f"http://127.0.0.1:{server.getsockname()[1]}"
        check = exporter_check({"OTEL_EXPORTER_OTLP_ENDPOINT": url})
    assert check.ok
    assert check.detail == f"OTLP to {url}"


def test_a_receiver_that_does_not_listen_fails() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    check = exporter_check({"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{port}"})
    assert not check.ok
    assert str(port) in check.detail


def test_a_variable_that_cannot_be_used_is_a_warning() -> None:
    check = exporter_check({"OTEL_TRACES_SAMPLER": "sometimes", "OTEL_TRACES_EXPORTER": "console"})
    assert check.ok
    assert "OTEL_TRACES_SAMPLER" in check.detail


@pytest.mark.parametrize("lost", ["failed", "dropped"])
def test_a_node_that_loses_spans_fails(lost: str) -> None:
    good = {"recorded": 9, "exported": 9, "failed": 0, "dropped": 0}
    assert spans_check({"hub": good, "edge": good}).ok
    check = spans_check({"hub": good, "edge": {**good, lost: 3}})
    assert not check.ok
    assert check.detail.startswith("edge: ")
    assert "collector" in check.fix


def test_where_nothing_is_sent_no_receiver_is_blamed_for_spans_that_were_dropped() -> None:
    sending = {"recorded": 9, "exported": 9, "failed": 0, "dropped": 0}
    alone = {"recorded": 9, "exported": 0, "failed": 0, "dropped": 3}
    check = spans_check({"hub": sending, "edge": alone})
    assert not check.ok
    assert "collector" not in check.fix and "OTEL_TRACES_SAMPLER" in check.fix
    assert check.detail == "edge: spans were lost: 3 dropped"
