"""The alerts and the dashboard speak of metrics and labels that a node really has."""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml
from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from mesh.tests.support.healthy_node import CONTROL, QUEUE, WELL
from meshfold_mesh.protocol.problem import Problem, ProblemKind, Severity
from meshfold_mesh.protocol.report import ConsumerLag, MeshHealth, Report, VoterReport
from meshfold_mesh.telemetry.metrics import render
from meshfold_ops.cli.app import run_command

FOLDER = Path(__file__).parents[3] / "helm/meshfold/monitoring"
ALERTS: list[dict[str, Any]] = [
    rule
    for group in yaml.safe_load((FOLDER / "alerts.yaml").read_text())["groups"]
    for rule in group["rules"]
]
DASHBOARD: dict[str, Any] = json.loads((FOLDER / "dashboard.json").read_text())


def leader_with(*problems: Problem) -> Report:
    lag = ConsumerLag(
        consumer="save", task="main", kind="handler", node="edge", running=True, events=0, seconds=0
    )
    rows = replace(WELL.rows, queues=[QUEUE, replace(QUEUE, task="save/main")])
    return replace(WELL, rows=rows, voter=VoterReport([CONTROL], health=MeshHealth(list(problems), [lag])))


LABELS: dict[str, set[str]] = {}
for family in text_string_to_metric_families(render([leader_with()]).decode()):
    for sample in family.samples:
        LABELS.setdefault(sample.name, set()).update(sample.labels)

#: A metric with what stands in braces behind it.
SELECTOR = re.compile(r"(meshfold_\w+)(?:\{([^}]*)\})?")


def check(expression: str) -> None:
    """Every metric exists, and every label that chooses or groups is one of a metric of the expression."""
    found = SELECTOR.findall(expression)
    assert found, expression
    for metric, chosen in found:
        assert metric in LABELS, f"{metric} is no metric"
        for label in re.findall(r"(\w+)\s*(?:=~|!~|!=|=)", chosen):
            assert label in LABELS[metric], f"{metric} has no label {label}"
    known = set().union(*(LABELS[metric] for metric, _ in found))
    for grouping in re.findall(r"by \(([^)]*)\)", expression):
        assert {label.strip() for label in grouping.split(",")} <= known, expression


@pytest.mark.parametrize("rule", ALERTS, ids=lambda rule: str(rule["alert"]))
def test_an_alert_asks_for_what_exists_and_says_what_is_wrong(rule: dict[str, Any]) -> None:
    check(rule["expr"])
    assert rule["labels"]["severity"] in ("critical", "warning", "info")
    known = set().union(*(LABELS[metric] for metric, _ in SELECTOR.findall(rule["expr"])))
    for text in rule["annotations"].values():
        assert set(re.findall(r"\$labels\.(\w+)", text)) <= known, text
    assert rule["annotations"]["summary"]


def test_alerts_have_names_of_their_own() -> None:
    names = [rule["alert"] for rule in ALERTS]
    assert len(names) == len(set(names))


@pytest.mark.parametrize("panel", DASHBOARD["panels"], ids=lambda panel: str(panel["title"]))
def test_a_panel_shows_what_exists(panel: dict[str, Any]) -> None:
    assert panel["targets"]
    for target in panel["targets"]:
        check(target["expr"].replace("$node", "hub").replace("$route", "r"))
        known = set().union(*(LABELS[metric] for metric, _ in SELECTOR.findall(target["expr"])))
        assert set(re.findall(r"\{\{(\w+)\}\}", target["legendFormat"])) <= known


def test_the_dashboard_can_be_imported() -> None:
    assert DASHBOARD["schemaVersion"] >= 39
    assert [one["name"] for one in DASHBOARD["__inputs"]] == ["DS_PROMETHEUS"]
    ids = [panel["id"] for panel in DASHBOARD["panels"]]
    assert len(ids) == len(set(ids))
    for variable in DASHBOARD["templating"]["list"]:
        metric, label = re.fullmatch(r"label_values\((\w+), (\w+)\)", variable["query"]["query"]).groups()  # type: ignore[union-attr] # it has this form
        assert label in LABELS[metric]


@pytest.mark.parametrize("name", ["dashboard.json", "alerts.yaml"])
def test_the_command_prints_the_files_of_the_chart(name: str, capfd: pytest.CaptureFixture[str]) -> None:
    """A chart can read only its own files, so the package has copies."""
    assert run_command(["node", "monitoring", Path(name).stem]) == 0
    assert capfd.readouterr().out == (FOLDER / name).read_text(), "copy it to meshfold_ops/deploy/monitoring"


def test_a_query_of_what_does_not_exist_is_found() -> None:
    for wrong in (
        "meshfold_nothing > 0",
        'meshfold_members{color="red"}',
        "sum by (color) (meshfold_members)",
    ):
        with pytest.raises(AssertionError):
            check(wrong)


#: Situations in which an alert must fire after 20 minutes, and must not after 2:
#: (alert, series, a value for each minute).
FIRES = [
    ("NoProgress", "meshfold_broker_connected", "1x15 0x9"),
    ("NoProgress", "meshfold_progress_age_seconds", "59x15 120+60x9"),
    ("NoLeader", 'meshfold_consensus_is_leader{group="control"}', "1x15 0x9"),
    # The only voter dies.
    ("NoLeader", 'meshfold_consensus_is_leader{group="control"}', "1x15 stale"),
    ("Problem", 'meshfold_problems{severity="error",kind="app"}', "0x9 1x15"),
    ("Warning", 'meshfold_problems{severity="warning",kind="load"}', "0x3 1x20"),
    ("ConsumerLag", "meshfold_consumer_lag_seconds", "0+60x25"),
    ("BackupOverdue", "meshfold_backup_age_seconds", "93500+60x25"),
    ("BridgeFailed", 'meshfold_bridge_state{state="failed"}', "_x15 1x9"),
    ("BridgeStalled", "meshfold_route_stalled_seconds", "0x9 60+60x15"),
    ("LosesEvents", "meshfold_route_dropped_total", "0x15 1x9"),
    ("LosesEvents", "meshfold_queue_dropped_total", "0x15 1x9"),
    # The first loss happens before the first scrape.
    ("LosesEvents", "meshfold_route_dropped_total", "_x15 1225x9"),
    ("ConsumerMissesEvents", 'meshfold_consumer_events_total{type="missed"}', "0x15 3x9"),
    ("ConsumerMissesEvents", 'meshfold_consumer_events_total{type="missed"}', "0x2 stale _x12 3x9"),
    ("SlowReader", "meshfold_queue_depth", "5x9 2000x15"),
    ("RejectsFrames", "meshfold_rejected_total", "0x15 3x9"),
    ("RejectsFrames", "meshfold_rejected_total", "_x15 3x9"),
    ("GrantExpires", "meshfold_grant_expiry_timestamp_seconds", "87000x25"),
    ("CredentialExpires", 'meshfold_credential_expiry_timestamp_seconds{kind="issuer"}', "605400x25"),
    ("CredentialExpires", 'meshfold_credential_expiry_timestamp_seconds{kind="join_token"}', "605400x25"),
    ("MemberSilent", 'meshfold_members{state="silent"}', "0x9 1x15"),
    ("SiteOffline", "meshfold_link_overdue_seconds", "0x15 60+60x9"),
    ("LinkBlocked", 'meshfold_link_state{state="blocked"}', "_x5 1x19"),
    ("LinkLosesEvents", "meshfold_link_missed_events_total", "0x15 3x9"),
    ("LosesSpans", 'meshfold_telemetry_spans_total{result="failed"}', "0x4 0+9x20"),
]


def test_every_alert_has_a_test_and_an_entry_in_the_handbook() -> None:
    handbook = (FOLDER.parents[2] / "docs/operate/alerts.md").read_text()
    names = {rule["alert"] for rule in ALERTS}
    assert (
        names == {f"Meshfold{name}" for name, _, _ in FIRES} == set(re.findall(r"Meshfold[A-Z]\w+", handbook))
    )


@pytest.mark.slow
@pytest.mark.parametrize(("alert", "series", "values"), FIRES)
def test_an_alert_fires_in_prometheus(tmp_path: Path, alert: str, series: str, values: str) -> None:
    firing = f'count(ALERTS{{alertname="Meshfold{alert}",alertstate="firing"}})'
    case = {
        "interval": "1m",
        "input_series": [
            {"series": series, "values": values},
            {"series": "meshfold_heartbeat_interval_seconds", "values": "60x25"},
        ],
        "promql_expr_test": [
            {"expr": firing, "eval_time": "2m", "exp_samples": []},
            {"expr": firing, "eval_time": "20m", "exp_samples": [{"labels": "{}", "value": 1}]},
        ],
    }
    run_promtool(tmp_path, case)


@pytest.mark.slow
@pytest.mark.parametrize(("severity", "alert"), [("error", "Problem"), ("warning", "Warning")])
def test_every_kind_of_problem_reaches_one_alert(tmp_path: Path, severity: Severity, alert: str) -> None:
    """The series are those of a leader's page. The leader changes while the alerts are pending."""
    page = render([leader_with(*(Problem(kind, "", "", "text", "", severity) for kind in ProblemKind))])
    series = [
        {"series": f'meshfold_problems{{instance="{voter}",{labels}}}', "values": values.format(count)}
        for labels, count in re.findall(r"meshfold_problems\{(.*)\} (.*)", page.decode())
        for voter, values in (("a", "{}x17 stale"), ("b", "_x17 {}x5"))
    ]
    firing = {
        "expr": f'count by (kind) (ALERTS{{alertname="Meshfold{alert}",alertstate="firing"}})',
        "eval_time": "20m",
        "exp_samples": [{"labels": f'{{kind="{kind}"}}', "value": 1} for kind in ProblemKind],
    }
    run_promtool(tmp_path, {"interval": "1m", "input_series": series, "promql_expr_test": [firing]})


@pytest.mark.slow
def test_an_old_count_of_missed_events_raises_no_alert_in_a_new_pod(tmp_path: Path) -> None:
    series = [
        {"series": f'meshfold_consumer_events_total{{type="missed",pod="{pod}"}}', "values": values}
        for pod, values in (("a", "3x15 stale"), ("b", "_x18 3x9"))
    ]
    quiet: dict[str, object] = {
        "eval_time": "20m",
        "alertname": "MeshfoldConsumerMissesEvents",
        "exp_alerts": [],
    }
    run_promtool(tmp_path, {"interval": "1m", "input_series": series, "alert_rule_test": [quiet]})


def run_promtool(tmp_path: Path, case: Mapping[str, object]) -> None:
    if shutil.which("promtool") is None and not os.environ.get("CI"):
        pytest.skip("promtool was not found: install Prometheus")
    settings = {"rule_files": [str(FOLDER / "alerts.yaml")], "evaluation_interval": case["interval"]}
    (tmp_path / "test.yaml").write_text(json.dumps({**settings, "tests": [case]}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yaml"], check=True)
