"""The chart's hook, init container and sidecar for NATS, with a real server on the rendered configuration."""

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import meshfold as mf
from helm.tests.chart_under_test import BUNDLED, Chart
from mesh.tests.support.plain_server import PlainServer
from mesh.tests.support.waiting import until
from meshfold.core.errors import ConfigError, TransportClosed
from meshfold_mesh.member.enrolment import AuthorityFolder, RootLock
from meshfold_mesh.member.enrolment.init_mesh import init_mesh
from meshfold_mesh.member.enrolment.join_client import join
from meshfold_mesh.transport.broker.server import LIMITS_CONFIG
from meshfold_ops.cli.members import invite
from meshfold_ops.deploy.kubernetes import certificates
from meshfold_ops.deploy.kubernetes.certificates import create_ca, issue_certificate
from meshfold_ops.deploy.kubernetes.probes import is_clustered
from meshfold_ops.deploy.kubernetes.reloader import Reloader
from meshfold_ops.deploy.kubernetes.store_guard import check_store
from meshfold_security.join import JoinToken
from ops.tests.support.kubernetes_secrets import Secrets, replace_secrets

POD = "demo-meshfold-nats-0"


def run_hook(*hosts: str) -> None:
    create_ca("ca", "tls")
    issue_certificate("ca", "tls", "127.0.0.1", *hosts)


@pytest.fixture
def secrets(monkeypatch: pytest.MonkeyPatch) -> Secrets:
    found = replace_secrets(monkeypatch)
    run_hook()
    return found


def mount(secret: dict[str, bytes], folder: Path) -> None:
    for name, content in secret.items():
        (folder / name).write_bytes(content)


@contextlib.contextmanager
def running(mode: str, folder: Path, secrets: Secrets) -> Iterator[PlainServer]:
    """Create a mesh in `hub`, and run its server on free ports, with all its files in the folder."""
    init_mesh(folder / "hub", RootLock(key=bytes(32)), mesh="plant", voters=["hub"], url="tls://127.0.0.1:1")
    (folder / "accounts.conf").write_text(AuthorityFolder.open(folder / "hub/authority").accounts.config())
    mount(secrets["tls"], folder)
    config = Chart().render(BUNDLED)["ConfigMap", "demo-meshfold-nats"]["data"][f"{mode}.conf"]
    assert LIMITS_CONFIG in config
    assert 'sync_interval: "always"' in config
    for pattern, replacement in {
        "listen: 4222": "",
        r"\$POD_NAME": POD,
        "8222": '"127.0.0.1:-1"',
        "port: 6222": 'listen: "127.0.0.1:-1"',
        r"\$ROUTE_\w+": '"nats://127.0.0.1:1"',
        "/etc/nats|/run/nats|/var/lib/meshfold": str(folder),
    }.items():
        config = re.sub(pattern, replacement, config)
    server = PlainServer(folder, config)
    try:
        yield server
    finally:
        server.stop()


async def renew_certificate(server: PlainServer, folder: Path, secrets: Secrets) -> None:
    def has_reloaded() -> bool:
        with contextlib.suppress(ConfigError):
            reloader.step()
            return True
        return False

    reloader = Reloader(folder, folder / "pid", await server.port())
    assert has_reloaded()
    run_hook("nats.example")
    mount(secrets["tls"], folder)
    assert not has_reloaded()
    await until(has_reloaded)


def test_the_hook_keeps_the_ca_and_issues_a_certificate_only_when_it_is_needed(
    secrets: Secrets, monkeypatch: pytest.MonkeyPatch
) -> None:
    def changed_by_hook(*hosts: str) -> set[str]:
        before = dict(secrets)
        run_hook(*hosts)
        return {name for name in secrets if secrets[name] != before.get(name)}

    assert changed_by_hook() == set()
    monkeypatch.setattr(certificates, "CERTIFICATE_LIFETIME", 2.1 * certificates.CERTIFICATE_LIFETIME)
    assert changed_by_hook() == {"tls"}
    assert changed_by_hook("nats.example") == {"tls"}
    del secrets["ca"]
    assert changed_by_hook("nats.example") == set()
    with pytest.raises(ConfigError, match="would not trust a new one"):
        run_hook()


async def test_a_node_needs_only_its_token_and_its_events_survive_a_renewal_and_another_number_of_servers(
    tmp_path: Path, secrets: Secrets, monkeypatch: pytest.MonkeyPatch
) -> None:
    with running("single", tmp_path, secrets) as server:
        url = f"tls://127.0.0.1:{await server.port()}"
        assert not is_clustered("127.0.0.1", await server.port("monitoring"))
        (tmp_path / "with-key.pem").write_bytes(b"".join(secrets["ca"].values()))
        with monkeypatch.context() as at_voter:
            at_voter.setenv("MESHFOLD_CA", f"{tmp_path}/with-key.pem")
            hub = mf.Node.open("hub", state_dir=tmp_path / "hub", nats=url)
            invite("shop", uses=2, nats=url, out=tmp_path / "token", context=f"{tmp_path}/hub/context.json")
        token = (tmp_path / "token").read_text()
        assert JoinToken.decode(token).server_ca == secrets["ca"]["tls.crt"].strip()
        with pytest.raises(TransportClosed):
            await join(token, tmp_path / "shop", url="tls://127.0.0.1:1")
        async with hub:
            await join(token, tmp_path / "shop")
            async with mf.Node.open("shop", state_dir=tmp_path / "shop") as shop:
                orders = mf.route(f"{shop.name}/sales/orders", int, retention="1d")
                await shop.publish(orders, 1, until="broker")
                await renew_certificate(server, tmp_path, secrets)
                await shop.publish(orders, 2, until="broker")
    check_store(tmp_path, POD, 1)
    with pytest.raises(
        ConfigError, match=r"(?s)back to 1.*store backup.*delete pvc/state-demo.*store restore"
    ):
        check_store(tmp_path, POD, 3)


async def test_a_server_of_a_cluster_loads_a_renewed_certificate_and_does_not_start_alone(
    tmp_path: Path, secrets: Secrets
) -> None:
    check_store(tmp_path, POD, 3)
    with running("cluster", tmp_path, secrets) as server:
        assert is_clustered("127.0.0.1", await server.port("monitoring"))
        await renew_certificate(server, tmp_path, secrets)
    check_store(tmp_path, POD, 3)
    with pytest.raises(ConfigError, match="back to 3"):
        check_store(tmp_path, POD, 1)
