"""The fleet example with its centre in a release of the chart, and its stations outside the cluster."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from helm.cluster.cluster import CONTROL_PLANE, WAIT_S, cluster_for_chart, run
from helm.cluster.two_sites import at_voter
from integration.fleet.centre import Centre
from integration.fleet.files import APPS
from integration.fleet.rehearsal import DURATION_S, rehearse

CHART = Path(__file__).parent.parent / "meshfold"


class Release(Centre):
    """The release `water`. Its values have no rules, because the operator applies those."""

    test_host = CONTROL_PLANE

    def __init__(self) -> None:
        repository, tag = os.environ["MESHFOLD_TEST_IMAGE"].split(":")
        self._values: dict[str, Any] = {}
        self._upgrade(
            image={"repository": repository, "tag": tag},
            mesh={"name": "water"},
            voters={"replicas": 1},
            # The stations connect through proxies, whose addresses are in no certificate.
            nats={"service": {"type": "NodePort"}, "tls": {"enabled": False}},
            workers=[],
        )
        port = run("kubectl", "get", "service/water-meshfold-nats", "--output=jsonpath={..nodePort}")
        self.broker = "10.244.0.11", int(port)

    def _upgrade(self, **changes: Any) -> None:
        self._values |= changes
        options = ("--install", "--values=-", "--wait", f"--timeout={WAIT_S}s")
        run("helm", "upgrade", "water", CHART, *options, given=json.dumps(self._values))

    def meshfold(self, *arguments: str) -> str:
        command = ["kubectl", "exec", "--quiet", "water-meshfold-voters-0", "--", "meshfold", *arguments]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        sys.stderr.write(done.stderr)
        assert done.returncode in (0, 1)
        return done.stdout

    def apply(self, files: Path) -> None:
        for name in ("rules.toml", "gateway.toml"):
            run("kubectl", "cp", files / name, f"water-meshfold-voters-0:/tmp/{name}")
        self.meshfold("rules", "apply", "/tmp/rules.toml")

    def link_token(self, site: str) -> str:
        self.meshfold("link", "invite", site, "--out=/tmp/link.token")
        return at_voter("water", "cat", "/tmp/link.token")

    def start_workers(self, files: Path, otlp_url: str) -> None:
        run("kubectl", "create", "configmap", "app", *(f"--from-file={files / name}" for name in APPS))
        gateway = {"gateway.toml": (files / "recorder.toml").read_text()}
        self._upgrade(
            workers=[
                {
                    "name": "centre",
                    "app": "linked_centre:app",
                    "env": [{"name": "PYTHONPATH", "value": "/app"}],
                },
                {"name": "recorder", "gateway": {"files": gateway}},
                {"name": "link", "replicas": 1},
            ],
            otel={"endpoint": otlp_url},
            extraVolumes=[{"name": "app", "configMap": {"name": "app"}}],
            extraVolumeMounts=[{"name": "app", "mountPath": "/app"}],
        )

    def kill(self, node: str) -> None:
        pods = (f"water-meshfold-centre-{number}" for number in (0, 1))
        pod = next(pod for pod in pods if f"{node} runs in" in run("kubectl", "logs", pod))
        # Deleting a pod would first send SIGTERM, on which the node hands its consumers over.
        processes = psutil.process_iter(["environ"], ad_value={})
        killed = [process for process in processes if process.info["environ"].get("HOSTNAME") == pod]
        assert killed
        for process in killed:
            process.send_signal(signal.SIGKILL)
        run("kubectl", "delete", "pod", pod)

    def upgrade(self) -> None:
        """Replace all pods, including that of the broker."""
        nats = self._values["nats"] | {"podAnnotations": {"release": "next"}}
        self._upgrade(extraEnv=[{"name": "RELEASE", "value": "next"}], nats=nats)


@pytest.fixture
def release(tmp_path: Path) -> Iterator[Release]:
    cluster = cluster_for_chart(tmp_path / "cluster")
    try:
        yield Release()
    finally:
        for command in (
            "get pods",
            "logs --all-containers --ignore-errors --prefix --tail=20 -l meshfold/node",
        ):
            subprocess.run(["kubectl", *command.split()], check=False)
        cluster.stop()


@pytest.mark.rehearsal
@pytest.mark.timeout(DURATION_S + 2400)
async def test_stations_outside_the_cluster_give_the_batch_answer_through_faults(
    release: Release, tmp_path: Path
) -> None:
    await rehearse(release, tmp_path, stations=30)
