"""A release that is installed, changed, grown and restored with the manual's `kubectl` commands.

It has the web shop of the guide, a link to a second release, and a gateway outside the cluster. The tests run
in order: tools/cluster_test.sh.
"""

import base64
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, chdir
from pathlib import Path
from typing import Any

import fastapi
import httpx
import pytest
import yaml

from helm.cluster.cluster import WAIT_S, cluster_for_chart, eventually, run
from helm.cluster.two_sites import RELAY, nats_server

pytestmark = pytest.mark.timeout(3 * WAIT_S)

CHECKOUT = Path(__file__).parents[2]
IMAGE = os.environ["MESHFOLD_TEST_IMAGE"]
SHOP_IMAGE = "meshfold-test/shop:1.0"
TIMEOUT = f"--timeout={WAIT_S}s"
NODE_ADDRESS = "10.244.0.11"
READINGS = "site-1/meter/readings"
GATEWAY = """
format = "meshfold-network/1"
name = "site"
connections = []
routes.readings = { address = "{self}/meter/readings", schema = "int" }

[sources.meter]
use = "file"
into = "readings"
config = { folder = "logger", pattern = "*.csv", format = "csv", fields = { value = "number" } }
"""
GATEWAY_WITH_COPIES = GATEWAY.replace(
    "connections = []",
    'connections = [{ source = "readings", sink = "copies" }]\n'
    'routes.copies = { address = "{self}/meter/copies", schema = "int" }',
)
#: Stands in for a load balancer, whose address outlasts the namespace.
EXTERNAL_SERVICE = {
    "apiVersion": "v1",
    "kind": "Service",
    "metadata": {"name": "external"},
    "spec": {
        "type": "NodePort",
        "selector": {"app.kubernetes.io/component": "nats"},
        "ports": [{"port": 4222, "nodePort": 30422}],
    },
}


def blocks(heading: str) -> list[str]:
    """Return the code blocks of the manual, from a heading on."""
    text = (CHECKOUT / "docs/operate/kubernetes.md").read_text().split(f"# {heading}\n")[1]
    return re.findall(r"```\w+\n(.*?)```", text, re.DOTALL)


def execute(block: str) -> None:
    run("timeout", str(2 * WAIT_S), "bash", "-exo", "pipefail", "-c", re.sub(r"(?m)^\$ ", "", block))


def kubectl(*arguments: str) -> str:
    return run("kubectl", "--namespace=plant", *arguments)


def meshfold(*arguments: str) -> Any:
    return json.loads(kubectl("exec", "demo-meshfold-voters-0", "--", "meshfold", *arguments, "--json"))


def stored(route: str, field: str = "value", namespace: str = "plant") -> list[Any]:
    """Return a field of all stored events of a route. It fails while the mesh reports a gap."""
    script = f"rm -f /tmp/a.jsonl; meshfold route export {route} /tmp/a.jsonl >&2 && cat /tmp/a.jsonl"
    lines = run("kubectl", "-n", namespace, "exec", "demo-meshfold-voters-0", "--", "sh", "-c", script)
    return sorted(json.loads(line)[field] for line in lines.splitlines())


def image_values(image: str) -> dict[str, str]:
    return dict(zip(("repository", "tag"), image.split(":"), strict=True))


def plant_values() -> dict[str, Any]:
    values: dict[str, Any] = yaml.safe_load(blocks("Links to other sites")[1])
    (shop,) = yaml.safe_load(blocks("Run your own command")[0])["workers"]
    pricing = {"name": "pricing", "command": ["python", "/app/pricing.py"]}
    values["workers"] += [worker | {"image": image_values(SHOP_IMAGE)} for worker in (shop, pricing)]
    roles = {
        "site": {"gateway": ["files/gateway.toml"]},
        "shop": {"publishes": ["shop/>"], "calls": ["pricing/>"], "reads": ["pricing/>"]},
        "pricing": {"publishes": ["pricing/>"], "serves": ["pricing/>"], "reads": ["shop/>"]},
    }
    return values | {
        "image": image_values(IMAGE),
        "broker": {"externalUrl": f"tls://{NODE_ADDRESS}:30422"},
        "extraObjects": [EXTERNAL_SERVICE],
        "workerDefaults": {"replicas": 1},
        "gatewayFiles": {"files/gateway.toml": GATEWAY},
        "rules": {
            "roles": roles,
            "nodes": {role: [f"{role}-*"] for role in roles},
            "links": {"harbour": {"sends": [READINGS]}},
        },
    }


class Plant:
    """The release in the namespace `plant`, and what was published in it."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._values = plant_values()
        self._readings = 0
        self._orders = 0

    def apply(self, **changes: Any) -> None:
        self._values |= changes
        Path("values.yaml").write_text(json.dumps(self._values))
        execute(blocks("Apply the chart from Git")[0])

    def start_gateway(self) -> None:
        Path("site/logger").mkdir(parents=True)
        Path("site/site.toml").write_text('[allow]\nfiles = ["logger"]\n')
        environ = os.environ | {"MESHFOLD_JOIN_TOKEN": meshfold("node", "invite", "site-1")["token"]}
        options = ("--state-dir=node", "--app=gateway", "--config=site.toml")
        command = [sys.executable, "-m", "meshfold", "node", "run", *options]
        gateway = self._stack.enter_context(subprocess.Popen(command, cwd="site", env=environ))
        self._stack.callback(gateway.kill)

    def log_readings(self) -> None:
        lines = "".join(f"{self._readings + number}\n" for number in range(100))
        Path(f"site/logger/{self._readings:06}.csv").write_text(f"number\n{lines}")
        self._readings += 100

    def order(self) -> None:
        for worker in ("shop", "pricing"):
            kubectl("rollout", "status", f"statefulset/demo-meshfold-{worker}", TIMEOUT)
        address = kubectl("get", "pod/demo-meshfold-shop-0", "--output=jsonpath={.status.podIP}")
        order = {"id": f"order-{self._orders}", "count": self._orders}
        with httpx.Client(transport=httpx.HTTPTransport(retries=5), timeout=60) as client:
            response = client.post(f"http://{address}:8000/orders", json=order)
        assert response.raise_for_status().json() == {"cents": 250 * self._orders}
        self._orders += 1

    def await_each_event_once(self) -> None:
        def is_complete() -> bool:
            assert stored(READINGS) == list(range(self._readings))
            assert stored("shop/sales/orders", "count") == list(range(self._orders))
            assert stored(f"{READINGS}@ship-7", namespace="default") == list(range(self._readings))
            return True

        eventually(is_complete)


@pytest.fixture(scope="module")
def plant(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Plant]:
    with chdir(tmp_path_factory.mktemp("gitops")), ExitStack() as stack:
        Path("helm").symlink_to(CHECKOUT / "helm")
        shutil.copytree(CHECKOUT / "examples/applications/web_shop", "shop")
        shutil.copytree(Path(fastapi.__file__).parent, "shop/fastapi")
        Path("shop/Dockerfile").write_text(f"FROM {IMAGE}\nCOPY . /app\n")
        run("env", "DOCKER_BUILDKIT=0", "docker", "build", "--tag", SHOP_IMAGE, "shop")
        stack.callback(cluster_for_chart(Path("cluster").absolute(), SHOP_IMAGE).stop)
        stack.enter_context(nats_server(RELAY))
        yield Plant(stack)


@pytest.fixture(autouse=True)
def logs() -> Iterator[None]:
    """Print the pods and their logs, which pytest shows for a failed test."""
    yield
    for command in ("get pods", "logs --all-containers --ignore-errors --prefix --tail=12 -l helm.sh/chart"):
        subprocess.run(["kubectl", "--namespace=plant", *command.split()], check=False)


def await_refusal(server: int, text: str) -> None:
    eventually(lambda: text in kubectl("logs", f"demo-meshfold-nats-{server}", "--container=check-store"))


def await_three_voters() -> None:
    kubectl("wait", "secret/demo-meshfold-unlock", "--for=delete", TIMEOUT)
    eventually(lambda: [row["responds"] for row in meshfold("voter", "ls")["voters"]] == [True] * 3)


def test_a_gateway_file_a_link_and_a_web_server_are_installed_from_values(plant: Plant) -> None:
    harbour = yaml.safe_load(blocks("Links to other sites")[0].replace("relay.example:4333", RELAY))
    harbour |= {"image": image_values(IMAGE), "workerDefaults": {"replicas": 1}}
    run("helm", "install", "demo", "helm/meshfold", "--values=-", given=json.dumps(harbour))
    run("kubectl", "create", "namespace", "plant")
    run("kubectl", "label", "namespace", "plant", "pod-security.kubernetes.io/enforce=restricted")
    plant.apply()
    token = eventually(
        lambda: run("kubectl", "get", "secret/demo-meshfold-mesh-links", "--output=jsonpath={.data.ships}")
    )
    kubectl(
        "create",
        "secret",
        "generic",
        "harbour-link",
        f"--from-literal=token={base64.b64decode(token).decode()}",
    )
    plant.order()
    plant.start_gateway()
    plant.log_readings()
    plant.await_each_event_once()


def test_changed_values_reach_the_gateway_and_add_voters_without_restarting_a_pod(plant: Plant) -> None:
    def pods() -> set[str]:
        return set(
            kubectl("get", "pods", "-l", "helm.sh/chart", "--output=jsonpath={..metadata.uid}").split()
        )

    def has_copies() -> bool:
        plant.log_readings()
        return bool(stored("site-1/meter/copies"))

    before = pods()
    plant.apply(gatewayFiles={"files/gateway.toml": GATEWAY_WITH_COPIES}, voters={"replicas": 3})
    execute(blocks("Change the voters")[0])
    await_three_voters()
    eventually(has_copies)
    plant.await_each_event_once()
    assert before < pods()


def test_a_single_server_refuses_to_become_a_cluster_and_keeps_its_store(plant: Plant) -> None:
    # No outbox can refill the first order now.
    kubectl("delete", "pvc/state-demo-meshfold-shop-0", "pod/demo-meshfold-shop-0")
    plant.apply(nats={"replicas": 3})
    await_refusal(1, "meshfold store backup")
    plant.order()
    kubectl("delete", "pod/demo-meshfold-nats-0")
    await_refusal(0, "set nats.replicas back to 1")
    plant.log_readings()
    plant.apply(nats={"replicas": 1})
    plant.await_each_event_once()


def test_one_server_grows_to_three(plant: Plant) -> None:
    back_up, move, *_ = blocks("Grow from one server to three")
    plant.apply(nats={"replicas": 3})
    execute(back_up)
    plant.log_readings()
    execute(move)
    plant.order()
    plant.await_each_event_once()


def test_a_cluster_refuses_to_become_a_single_server_and_keeps_its_store(plant: Plant) -> None:
    plant.apply(nats={"replicas": 1})
    await_refusal(0, "set nats.replicas back to 3")
    plant.apply(nats={"replicas": 3})
    kubectl("rollout", "status", "statefulset/demo-meshfold-nats", TIMEOUT)
    plant.await_each_event_once()


def test_the_mesh_is_restored_into_an_empty_namespace(plant: Plant) -> None:
    def shops() -> set[str]:
        names = (row["name"] for row in meshfold("node", "ls")["nodes"])
        return {name for name in names if re.fullmatch(r"shop-\w+", name)}

    copy_secrets, back_up, create_secrets, restore, *_ = blocks("Back up the mesh")
    earlier_shops = eventually(shops)
    execute(copy_secrets)
    # The first pod then runs a voter that has joined, and has the name of another pod.
    execute(back_up.replace("voters-0", "voters-1"))
    plant.log_readings()
    plant.await_each_event_once()
    run("kubectl", "delete", "namespace", "plant", TIMEOUT)
    plant.log_readings()

    execute(create_secrets)
    plant.apply(mesh={"restore": True})
    execute(restore)
    plant.apply(mesh={})
    await_three_voters()
    plant.order()
    plant.log_readings()
    eventually(lambda: shops().isdisjoint(earlier_shops))
    plant.await_each_event_once()
