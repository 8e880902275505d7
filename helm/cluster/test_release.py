"""The life of one release on a real cluster, at 1,000 events a second.

The tests run in order: tools/cluster_test.sh.
"""

import base64
import json
import os
import re
import secrets
import shlex
import socket
import ssl
import subprocess
import time
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest

from helm.cluster import two_sites
from helm.cluster.cluster import CONTROL_PLANE, WAIT_S, Cluster, cluster_for_chart, eventually, run
from integration import ledger
from meshfold_mesh.transport.broker import find_server

pytestmark = pytest.mark.timeout(3 * WAIT_S)

HERE = Path(__file__).parent
CHART = HERE.parent / "meshfold"
VOTERS = "demo-meshfold-voters"
NATS = "statefulset/demo-meshfold-nats"
#: The Secrets that the hooks and the controller create.
ROOT = "demo-meshfold-root"
UNLOCK = "demo-meshfold-unlock"
MESH = "demo-meshfold-mesh"
LINKS = "demo-meshfold-mesh-links"
CA = "demo-meshfold-nats-ca"
CERTIFICATE = "demo-meshfold-nats-tls"
TIMEOUT = f"--timeout={WAIT_S}s"
IMAGE = os.environ["MESHFOLD_TEST_IMAGE"]
VALUES: dict[str, Any] = {
    "voters": {"replicas": 3},
    "nats": {"replicas": 3},
    "workers": [
        {"name": "source", "app": "numbers_app:publish", "updateStrategy": {"type": "Recreate"}},
        {"name": "sink", "app": "numbers_app:count"},
    ],
    "rules": {
        "roles": {
            "source": {"publishes": ["line/>"]},
            "sink": {"reads": ["line/test/number"]},
            "billing": {"publishes": ["{self}/shop/orders"], "reads": ["*/shop/orders"]},
        },
        "nodes": {"source": ["source-*"], "sink": ["sink-*"], "billing": ["billing-*"]},
    },
    "workerDefaults": {
        "replicas": 1,
        "persistence": {"enabled": False},
        "env": [{"name": "PYTHONPATH", "value": "/app"}],
    },
    "extraVolumes": [{"name": "app", "configMap": {"name": "app"}}],
    "extraVolumeMounts": [{"name": "app", "mountPath": "/app"}],
}


@pytest.fixture(scope="module", autouse=True)
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    running = cluster_for_chart(tmp_path_factory.mktemp("cluster"))
    run("kubectl", "create", "configmap", "app", f"--from-file={HERE / 'numbers_app.py'},{ledger.__file__}")
    yield running
    running.stop()


@pytest.fixture(autouse=True)
def logs() -> Iterator[None]:
    """Print the pods and their logs, which pytest shows for a failed test."""
    yield
    for command in (
        "get pods --output=wide",
        "logs --all-containers --ignore-errors --prefix --tail=12 -l meshfold/node",
    ):
        subprocess.run(["kubectl", *command.split()], check=False)


def upgrade(*options: str, chart: Path = CHART, image: str = IMAGE, **changes: Any) -> None:
    repository, tag = image.split(":")
    values = json.dumps(VALUES | changes | {"image": {"repository": repository, "tag": tag}})
    run("helm", "upgrade", "--install", "demo", chart, "--values=-", TIMEOUT, *options, given=values)


def install(*options: str, chart: Path = CHART, image: str = IMAGE) -> None:
    upgrade("--wait", *options, chart=chart, image=image)
    run("helm", "test", "demo", "--logs", TIMEOUT)


def meshfold(*arguments: str) -> Any:
    return json.loads(run("kubectl", "exec", f"{VOTERS}-0", "--", "meshfold", *arguments, "--json"))


def secret(name: str) -> Any:
    return json.loads(run("kubectl", "get", "secret", name, "--output=json"))


def is_unlocked() -> bool:
    return bool(run("kubectl", "get", "secret", UNLOCK, "--ignore-not-found", "--output=name").strip())


def voters(count: int = 3, *, unlock: bool = False) -> set[str]:
    """Wait until there are so many voters, all respond, and they have no passphrase. Return their names.

    :param unlock: give them the passphrase meanwhile, as the guide describes
    """

    def complete() -> set[str]:
        if unlock and not is_unlocked():
            passphrase = base64.b64decode(secret(ROOT)["data"]["passphrase"]).decode()
            run("kubectl", "create", "secret", "generic", UNLOCK, f"--from-literal=passphrase={passphrase}")
        found = meshfold("voter", "ls")["voters"]
        assert [one["responds"] and one["role"] != "learner" for one in found] == [True] * count, found
        return {one["name"] for one in found}

    names = set(eventually(complete))
    eventually(lambda: not is_unlocked())
    return names


def members(kind: str) -> set[str]:
    """Return the names of the members of a kind of workers."""
    return {
        listed["name"] for listed in meshfold("node", "ls")["nodes"] if listed["name"].startswith(f"{kind}-")
    }


def flowing() -> dict[str, int]:
    """Wait until the sink has received more events, and return its ledger."""

    def counts() -> Any:
        return json.loads(run("kubectl", "exec", "deployment/demo-meshfold-sink", "--", "cat", "ledger"))

    before = eventually(counts)["received"]
    eventually(lambda: counts()["received"] > before + 2000)
    return dict(counts())


@contextmanager
def nothing_lost() -> Iterator[None]:
    before = flowing()
    yield
    after = flowing()
    assert (after["missing"], after["repeated"]) == (before["missing"], 0)
    assert eventually(lambda: meshfold("status", "--flow"))["unexplained"] == 0


def uninstall(*options: str) -> None:
    # Helm 4's default strategy can fail long before its timeout, while an object is still terminating.
    run("helm", "uninstall", "demo", "--wait=legacy", "--cascade=foreground", TIMEOUT, *options)


def remove_everything() -> None:
    uninstall("--ignore-not-found")
    run("kubectl", "delete", "pods,persistentvolumeclaims,secrets", "--all", TIMEOUT)


def restart(what: str) -> None:
    run("kubectl", "rollout", "restart", what)
    run("kubectl", "rollout", "status", what, TIMEOUT)


def test_the_installation_of_the_guide_works_as_written(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    guide = (HERE.parents[1] / "docs/operate/kubernetes.md").read_text().split("## ")[1]
    pushed = f"registry.example/meshfold:{version('meshfold')}"
    cluster.tag(IMAGE, pushed)
    monkeypatch.chdir(tmp_path)
    Path("helm").symlink_to(CHART.parent)
    Path("values.yaml").write_text(guide.split("```yaml")[1].split("```")[0])
    try:
        *commands, status = map(shlex.split, re.findall(r"^\$ (.*)$", guide, re.MULTILINE))
        for command in commands:
            run(*command)
        shown = eventually(lambda: run(*status))
        assert (
            re.search(r"voters voter-\S+, voter-\S+, voter-", shown)
            and "sensors-" in shown
            and "readers-" in shown
        )
    finally:
        run("kubectl", "delete", "namespace", "plant", TIMEOUT)


def test_the_first_install_has_three_voters_and_two_kinds_of_workers() -> None:
    install()
    voters()
    # Producer and reader of this at-most-once route start in any order.
    # The mesh must have counted what the reader missed.
    missing = flowing()["missing"]
    rows = eventually(lambda: meshfold("status", "--flow"))["routes"]
    assert missing <= sum(sum(row["dropped"].values()) for row in rows), rows


def test_an_app_cannot_read_its_join_token() -> None:
    listing = run("kubectl", "exec", "deployment/demo-meshfold-sink", "--", "ls", "/etc/meshfold")
    assert "meshfold.toml" in listing and "join" not in listing


def test_a_rolling_restart_of_the_voters_loses_nothing() -> None:
    before = voters()
    with nothing_lost():
        restart(f"statefulset/{VOTERS}")
        assert voters() == before


def test_deleting_the_pod_of_the_leader_loses_nothing() -> None:
    with nothing_lost():
        ordinal = eventually(lambda: meshfold("voter", "ls")["leader"]).split("-")[1]
        run("kubectl", "delete", "pod", f"{VOTERS}-{ordinal}")
        voters()


def test_the_first_voter_is_replaced_when_its_volume_is_lost() -> None:
    with nothing_lost():
        run("kubectl", "delete", f"persistentvolumeclaim/state-{VOTERS}-0", f"pod/{VOTERS}-0")
        assert "voter-0" not in voters(unlock=True)


def test_a_replaced_worker_without_a_volume_is_retired() -> None:
    before = eventually(lambda: members("source"))
    with nothing_lost():
        restart("deployment/demo-meshfold-source")
        eventually(lambda: members("source").isdisjoint(before))


def test_the_controller_cannot_create_a_secret_with_the_token_of_another_account() -> None:
    run("kubectl", "delete", "secret", LINKS)
    metadata = {"name": LINKS, "annotations": {"kubernetes.io/service-account.name": "default"}}
    other = json.dumps(
        {
            "apiVersion": "v1",
            "kind": "Secret",
            "type": "kubernetes.io/service-account-token",
            "metadata": metadata,
        }
    )
    for verb in (["create"], ["apply", "--server-side"]):
        with pytest.raises(AssertionError, match="forbidden"):
            run("kubectl", *verb, f"--as=system:serviceaccount:default:{VOTERS}", "--filename=-", given=other)


def test_the_voters_cannot_read_the_passphrase() -> None:
    with pytest.raises(AssertionError, match="forbidden"):
        run("kubectl", "get", "secret", ROOT, f"--as=system:serviceaccount:default:{VOTERS}")
    assert not is_unlocked()


def test_replacing_the_objects_of_the_chart_keeps_the_secrets_and_nats_restarts_without_a_loss() -> None:
    def entries() -> Any:
        found = secret(ROOT)["data"] | secret(MESH)["data"] | secret(CERTIFICATE)["data"]
        # Each leader publishes its own copy of the accounts.
        assert found.pop("accounts.conf")
        return found

    before = entries()
    with nothing_lost():
        install("--force-replace", "--server-side=false")
        assert entries() == before
        restart(NATS)
    with pytest.raises(AssertionError, match="immutable"):
        run("kubectl", "patch", "secret", ROOT, "--type=merge", '--patch={"data": null}')
    # Argo CD prunes what has this label and is not rendered.
    tracked = run("kubectl", "get", "secrets", "--selector=app.kubernetes.io/instance=demo", "--output=name")
    assert tracked.split() == [f"secret/{MESH}-plan"]


def test_a_nats_server_lets_its_clients_move_before_it_stops() -> None:
    pod = "pod/demo-meshfold-nats-0"
    following = ["kubectl", "logs", "--follow", pod]
    with nothing_lost(), subprocess.Popen(following, stdout=subprocess.PIPE, text=True) as log:
        assert log.stdout is not None and log.stdout.readline()
        run("kubectl", "delete", pod)
        assert "Entering lame duck mode" in log.stdout.read()
        run("kubectl", "rollout", "status", NATS, TIMEOUT)


def test_the_servers_load_a_renewed_certificate_without_a_restart_or_a_loss() -> None:
    def of_servers(field: str) -> list[str]:
        selector = "--selector=app.kubernetes.io/component=nats"
        return run("kubectl", "get", "pods", selector, f"--output=jsonpath={{..{field}}}").split()

    def entry(name: str) -> str:
        return base64.b64decode(secret(CERTIFICATE)["data"][name]).decode()

    def presents(address: str, certificate: str) -> bool:
        with socket.create_connection((address, 4222)) as plain:
            plain.recv(65536)
            with trust.wrap_socket(plain, server_hostname="demo-meshfold-nats") as encrypted:
                return encrypted.getpeercert(binary_form=True) == ssl.PEM_cert_to_DER_cert(certificate)

    trust = ssl.create_default_context(cadata=entry("ca.crt"))
    earlier = entry("tls.crt")
    containers = sorted(of_servers("containerID"))
    with nothing_lost():
        run("kubectl", "delete", "secret", CERTIFICATE)
        upgrade()
        assert entry("tls.crt") != earlier
        for address in of_servers("podIP"):
            eventually(partial(presents, address, entry("tls.crt")))
    assert sorted(of_servers("containerID")) == containers


def test_a_deleted_secret_of_the_mesh_returns_when_the_chart_is_applied() -> None:
    before = secret(MESH)["data"]
    run("kubectl", "delete", "secret", MESH)
    upgrade()
    eventually(lambda: secret(MESH).get("data", {}).keys() >= before.keys())
    after = secret(MESH)["data"]
    assert (after["cluster"], after["route-password"]) == (before["cluster"], before["route-password"])


def test_upgrades_add_and_remove_voters_when_the_passphrase_is_there_and_keep_a_majority() -> None:
    def controller_log() -> str:
        selector = "--selector=app.kubernetes.io/component=voters"
        return run("kubectl", "logs", selector, "--container=control", "--tail=20")

    before = voters()
    with nothing_lost():
        upgrade("--set=voters.replicas=5")
        eventually(lambda: "cannot add voter-" in controller_log())
        five = voters(5, unlock=True)
        assert five > before
        upgrade()
        assert voters(unlock=True) == before
        # The two pods return with the volumes of removed voters.
        upgrade("--set=voters.replicas=5")
        assert voters(5, unlock=True) & five == before
        run("kubectl", "exec", f"{VOTERS}-4", "--", "ls", "node.invalid-1/voter")
        upgrade()
        assert voters(unlock=True) == before
        upgrade("--set=voters.replicas=1")
        eventually(lambda: "no majority of the 3 voters" in controller_log())
        install()
        assert voters() == before


def test_uninstall_keeps_volumes_and_secrets_and_a_new_release_continues_the_mesh() -> None:
    before = voters()
    uninstall()
    left = run("kubectl", "get", "secrets,statefulsets,deployments,roles", "--output=name")
    assert left.split() == [f"secret/{name}" for name in (MESH, LINKS, CA, CERTIFICATE, ROOT)]
    install()
    assert voters() == before
    flowing()


def test_a_worker_with_a_volume_continues_as_the_same_member_until_its_claim_is_deleted() -> None:
    pod = "demo-meshfold-billing-0"
    billing = {"name": "billing", "app": "numbers_app:bill", "persistence": {"enabled": True}}

    def add_billing() -> None:
        upgrade("--wait", workers=[*VALUES["workers"], billing])

    def handled_in_start(start: int) -> list[str]:
        """Wait until the present pod has handled the order of that start,
        and return all that it has handled.
        """

        def handled() -> list[str]:
            orders = run("kubectl", "exec", pod, "--", "cat", "/tmp/handled").split()
            assert str(start) in orders
            return orders

        return list(eventually(handled))

    add_billing()
    assert handled_in_start(1) == ["1"]
    (member,) = eventually(lambda: members("billing"))
    run("kubectl", "delete", "pod", pod)
    assert handled_in_start(2) == ["2"]

    # The controller retires the replaced source only after it has seen for a while that billing has no pod.
    sources = eventually(lambda: members("source"))
    upgrade("--wait")
    eventually(lambda: pod not in run("kubectl", "get", "pods", "--output=name"))
    restart("deployment/demo-meshfold-source")
    eventually(lambda: members("source").isdisjoint(sources))
    add_billing()
    assert handled_in_start(3) == ["3"]
    assert eventually(lambda: members("billing")) == {member}

    upgrade("--wait")
    run("kubectl", "delete", f"persistentvolumeclaim/state-{pod}", TIMEOUT)
    eventually(lambda: not members("billing"))


def test_a_release_runs_on_an_external_nats_server() -> None:
    remove_everything()
    token = secrets.token_hex()
    run("kubectl", "create", "secret", "generic", "nats-login", f"--from-literal=token={token}")
    with subprocess.Popen([find_server(), "--addr", CONTROL_PLANE, "--auth", token]) as server:
        try:
            install(f"--set=broker.url=nats://{CONTROL_PLANE}:4222,broker.auth.existingSecret=nats-login")
            assert "nats" not in run("kubectl", "get", "statefulsets")
            with nothing_lost():
                voters()
        finally:
            server.kill()


def test_a_gateway_sends_each_message_once_to_another_release_while_pods_are_replaced() -> None:
    remove_everything()
    with two_sites.running(CHART, IMAGE) as sites:
        sites.weigh_and_await_arrival()

        run("kubectl", "delete", two_sites.GATEWAY_POD)
        sites.weigh_and_await_arrival()

        for runner in ("ship", "harbour"):
            restart(f"statefulset/{runner}-meshfold-link")
            sites.weigh_and_await_arrival()

        pod = sites.gateway_pod_id()
        sites.upgrade_ship(two_sites.GATEWAY_WITH_CHANGES)

        def has_changed() -> bool:
            sites.weigh_and_await_arrival()
            return bool(two_sites.meshfold("ship", "route", "latest", "gateway/line-7/changes"))

        eventually(has_changed)
        assert sites.gateway_pod_id() == pod


def check_durable_traffic() -> None:
    """Wait for the result of a new event, and compare all results with the model."""
    now = time.time()

    def recorded() -> ledger.Ledger:
        return ledger.Ledger.parse(run("kubectl", "exec", "demo-meshfold-producer-0", "--", "cat", "ledger"))

    eventually(lambda: recorded().has_result_after(now))
    recorded().check()


@pytest.mark.rehearsal
@pytest.mark.timeout(10 * WAIT_S)
def test_durable_traffic_survives_upgrades_a_rollback_a_drain_and_a_lost_node(cluster: Cluster) -> None:
    safe, drained, lost = cluster.nodes
    producer = {
        "name": "producer",
        "app": "ledger:produce",
        "persistence": {"enabled": True},
        "nodeSelector": {"kubernetes.io/hostname": safe.name},
    }

    def deploy(revision: int, *options: str) -> None:
        """A new revision replaces every pod."""
        parts = ("voters", "nats", "workerDefaults")
        upgrade(
            "--wait",
            "--server-side=false",
            "--set=voters.antiAffinity=hard",
            *(f"--set-string={part}.podAnnotations.revision={revision}" for part in parts),
            *options,
            workers=[producer, {"name": "counter", "app": "ledger:count", "replicas": 2}],
            rules=tomllib.loads(ledger.RULES),
        )
        check_durable_traffic()

    remove_everything()
    deploy(1)
    before = voters()
    deploy(2)
    deploy(2, "--force-replace")
    run("helm", "rollback", "demo", "1", "--wait", TIMEOUT)
    check_durable_traffic()

    # The pipeline moves to the node that is lost afterwards.
    run("kubectl", "cordon", safe.name)
    run("kubectl", "drain", drained.name, "--delete-emptydir-data", TIMEOUT)
    check_durable_traffic()
    restart("deployment/demo-meshfold-counter")
    run("kubectl", "uncordon", safe.name, drained.name)
    run("kubectl", "rollout", "status", NATS, TIMEOUT)
    assert voters() == before
    check_durable_traffic()

    lost.cut_power()
    run("kubectl", "delete", "node", lost.name)
    check_durable_traffic()
