"""A release of the real 0.4.0 is upgraded as docs/operate/upgrade-from-0.4.md says: tools/cluster_test.sh."""

import re
import shlex
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from helm.cluster.cluster import WAIT_S, cluster_for_chart, eventually, run
from helm.cluster.test_release import CHART, IMAGE, TIMEOUT, VOTERS, logs, meshfold, upgrade, voters
from integration.offline_upgrade import apps
from integration.offline_upgrade.oracle import WINDOW_NS, Oracle

__all__ = ("logs",)

pytestmark = pytest.mark.timeout(6 * WAIT_S)

ROOT = CHART.parents[1]
PREVIOUS_IMAGE = "meshfold-test/node:previous"
_WITH_VOLUME = {"persistence": {"enabled": True}}
VALUES: dict[str, Any] = {
    "workers": [
        {"name": "sensor", "app": "apps:measure", "replicas": 2, **_WITH_VOLUME},
        {"name": "worker", "app": "apps:work", "replicas": 2, **_WITH_VOLUME},
    ],
    "rules": {
        "roles": {
            "worker": {
                "runs": ["totals", "audit"],
                "reads": ["*/line/readings"],
                "publishes": ["shared/line/totals"],
            }
        },
        "nodes": {"worker": ["worker-*"]},
    },
}


@pytest.fixture(scope="module")
def previous_chart(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Start a cluster that also has the image of the previous release."""
    checkout = Path(run(ROOT / "tools/previous_release.sh", "--sources").strip())
    run(checkout / "tools/image.sh", PREVIOUS_IMAGE)
    cluster = cluster_for_chart(tmp_path_factory.mktemp("cluster"), PREVIOUS_IMAGE)
    run("kubectl", "create", "configmap", "app", f"--from-file={apps.__file__}")
    yield checkout / "helm/meshfold"
    cluster.stop()


def recorded(kind: str, pattern: str) -> str:
    """Return the complete lines of some files of both pods of a kind."""
    read = ("--", "sh", "-c", f"cat {pattern} 2>/dev/null || true")
    texts = (run("kubectl", "exec", f"demo-meshfold-{kind}-{ordinal}", *read) for ordinal in range(2))
    return "".join(text[: text.rfind("\n") + 1] for text in texts)


def export(route: str) -> str:
    line = f"cd /tmp; rm -f rows.csv; meshfold route export {shlex.quote(route)} rows.csv >&2 && cat rows.csv"
    return run("kubectl", "exec", f"{VOTERS}-0", "--", "sh", "-c", line)


def wait_for_a_total() -> None:
    begun_ns = time.time_ns()
    eventually(lambda: meshfold("route", "latest", "shared/line/totals")["time"] > begun_ns)


def test_every_row_is_right_after_an_upgrade_from_0_4(previous_chart: Path) -> None:
    upgrade("--wait", chart=previous_chart, image=PREVIOUS_IMAGE, **VALUES)
    before = voters()
    wait_for_a_total()
    status = ("kubectl", "exec", f"{VOTERS}-0", "--", "sh", "-c", "meshfold status || true")
    eventually(lambda: "dead letters" in run(*status))

    section = (ROOT / "docs/operate/upgrade-from-0.4.md").read_text().partition("## On Kubernetes")[2]
    *stop, apply = map(shlex.split, re.findall(r"^\$ (.*)$", section.replace("plant", "demo"), re.MULTILINE))
    for command in stop:
        run(*command)
    assert apply[:5] == ["helm", "upgrade", "demo", "helm/meshfold", "--values=values.yaml"]
    upgrade(*apply[5:], image=IMAGE, **VALUES)
    assert voters() == before
    run("kubectl", "exec", f"{VOTERS}-0", "--", "grep", "-x", "3", "node.backup-0.4/format-version")
    run(
        "kubectl", "exec", "demo-meshfold-sensor-0", "--", "grep", "-x", "3", "node.backup-0.4/format-version"
    )
    wait_for_a_total()
    upgrade("--wait", **VALUES)
    run("helm", "test", "demo", "--logs", TIMEOUT)
    eventually(lambda: meshfold("consumer", "redrive", "audit"))

    until_ns = (time.time_ns() // WINDOW_NS + 1) * WINDOW_NS
    eventually(lambda: time.time_ns() > until_ns + 10**9)
    oracle = Oracle(recorded("sensor", "measured-*"), until_ns)

    def agrees() -> bool:
        assert not oracle.check_readings(export("{device}/line/readings"))
        assert not oracle.check_totals(export("shared/line/totals"))
        assert not oracle.check_handled(recorded("worker", "handled"))
        return True

    eventually(agrees)
    eventually(lambda: meshfold("upgrade", "status"))
