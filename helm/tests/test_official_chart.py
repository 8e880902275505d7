"""`helm/nats-values.yaml` makes the official NATS chart the broker of a release."""

import os
import subprocess
from pathlib import Path
from typing import Any

import helm_python
import pytest
import yaml

from helm.tests.chart_under_test import BUNDLED, CHART, RELEASE, Chart, merged, parse_objects, pods
from helm.tests.test_chart import check
from meshfold_mesh.member.enrolment import AuthorityFolder, RootLock
from meshfold_mesh.transport.broker import server

VALUES: dict[str, Any] = yaml.safe_load((CHART.parent / "nats-values.yaml").read_text())


def test_the_values_have_the_version_limits_and_secrets_of_the_installed_servers() -> None:
    objects = Chart().render(merged(BUNDLED, {"nats": {"replicas": 3}}))
    spec = pods(objects)["StatefulSet", f"{RELEASE}-meshfold-nats"]
    container, _ = spec["containers"]
    assert container["image"].endswith(f":{VALUES['container']['image']['tag']}")

    config = VALUES["config"]["merge"]
    assert config["max_control_line"] == server.CONTROL_LINE_BYTES
    assert config["max_payload"] == server.PAYLOAD_BYTES
    assert config["authorization"] == {"timeout": server.LOGIN_S}

    assert {"name": "ROUTE_PASSWORD", **VALUES["container"]["env"]["CLUSTER_PASSWORD"]} in container["env"]
    _, accounts = VALUES["podTemplate"]["patch"][-1]["value"]["projected"]["sources"]
    assert accounts in spec["volumes"][0]["projected"]["sources"]


@pytest.mark.deploy
@pytest.mark.skipif(
    "NATS_CHART" not in os.environ, reason="NATS_CHART must name a copy of the official chart"
)
def test_a_server_accepts_what_the_official_chart_renders(tmp_path: Path) -> None:
    with helm_python.Chart.load(os.environ["NATS_CHART"]) as chart:
        objects = parse_objects(chart.render(VALUES, name="nats", namespace="plant"))
    check(objects)
    assert {("Service", "nats"), ("Service", "nats-headless")} <= objects.keys()

    (container,) = pods(objects)["StatefulSet", "nats"]["containers"]
    environ: dict[str, str] = {}
    for variable in container["env"]:
        value = variable.get("value", "p1")
        for name, earlier in environ.items():
            value = value.replace(f"$({name})", earlier)
        assert "$(" not in value, "Kubernetes expands only earlier variables"
        environ[variable["name"]] = value

    authority = AuthorityFolder.found(tmp_path / "authority", bytes(16), RootLock(key=bytes(32)), 0)
    (tmp_path / "accounts.conf").write_text(authority.accounts.config())
    (tmp_path / "nats.conf").write_text(objects["ConfigMap", "nats-config"]["data"]["nats.conf"])
    subprocess.run([server.find_server(), "-t", "-c", tmp_path / "nats.conf"], env=environ, check=True)
