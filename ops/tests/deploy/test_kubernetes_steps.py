"""What the containers of the chart do to a real mesh.

A dictionary stands in for the Secrets of the release.
"""

import asyncio
from base64 import b64encode
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from helm.tests.test_plan import ALIVE
from mesh.tests.support.separate_folders import founded
from mesh.tests.support.waiting import until
from meshfold.core.errors import ConfigError
from meshfold_mesh.member.enrolment import MemberFolder
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.protocol.rules import Revision
from meshfold_ops.deploy.kubernetes import api, controller, membership
from meshfold_ops.deploy.kubernetes.passphrase import store_passphrase
from meshfold_ops.deploy.kubernetes.plan import Plan, PlannedInvite, PlannedJoin, PlannedLinks
from meshfold_ops.deploy.kubernetes.pod import VoterPod
from meshfold_ops.deploy.kubernetes.prepare import prepare
from meshfold_ops.deploy.kubernetes.release_links import apply_links, read_link_tokens
from meshfold_ops.deploy.kubernetes.release_rules import apply_rules
from meshfold_ops.deploy.kubernetes.worker import join_worker
from meshfold_ops.lookup.links import LinkListing
from ops.tests.support.kubernetes_secrets import Secrets, replace_secrets

pytestmark = pytest.mark.slow

RULES = '[roles.web]\npublishes = ["kiln/>"]\n[nodes]\nweb = ["web-*"]\n'


def plan_secret(rules: str = "", voters: int = 1, **more: Any) -> dict[str, bytes]:
    plan = Plan(
        "plant", "nats://nats:4222", voters, [], "release=plant", "unlock", "passphrase", True, rules, **more
    )
    return {"plan": msgspec.json.encode(plan)}


@pytest.fixture
def secrets(monkeypatch: pytest.MonkeyPatch) -> Secrets:
    """The Secrets of a new release."""
    found = replace_secrets(monkeypatch)
    found["mesh-plan"] = plan_secret()
    store_passphrase(b"the first passphrase of this release", "mesh", "root", "unlock", "passphrase")
    return found


def test_any_voter_restores_each_entry_that_pods_need_to_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, secrets: Secrets
) -> None:
    def pod() -> VoterPod:
        return VoterPod("mesh", "voters-0", tmp_path / "node")

    monkeypatch.setattr(controller, "leads", lambda port: False)
    prepare(pod(), tmp_path / "token")
    whole = dict(secrets["mesh"])
    passphrase = pod().passphrase()
    assert whole.keys() == {"cluster", "accounts.conf", "route-password"}
    for lost in (*([key] for key in whole), list(whole)):
        rest = {key: raw for key, raw in whole.items() if key not in lost}
        secrets["mesh"] = rest
        prepare(pod(), tmp_path / "token")
        assert secrets["mesh"] == whole
        secrets["mesh"] = rest
        controller.Controller(0).step(pod())
        assert secrets["mesh"] == whole
    assert secrets["mesh-plan"] == plan_secret() and pod().passphrase() == passphrase


def test_the_install_hook_gives_the_voters_a_passphrase_only_once(secrets: Secrets) -> None:
    root = dict(secrets["root"])
    assert secrets.pop("unlock") == root
    store_passphrase(b"second", "mesh", "root", "unlock", "passphrase")
    assert secrets["root"] == root and "unlock" not in secrets
    # Another passphrase would not open the root key, and would hide the loss.
    del secrets["root"]
    secrets["mesh"] = {"cluster": b"00"}
    store_passphrase(b"third", "mesh", "root", "unlock", "passphrase")
    assert secrets.keys() == {"mesh", "mesh-plan"}


def test_the_install_hook_does_not_replace_the_passphrase_of_a_backup(secrets: Secrets) -> None:
    # The hook runs again before the first voter has started.
    store_passphrase(b"second", "mesh", "root", "unlock", "passphrase")
    kept = secrets.pop("root")
    with pytest.raises(ConfigError, match=r"set mesh\.restore"):
        store_passphrase(b"third", "mesh", "root", "unlock", "passphrase")
    assert secrets["unlock"] == kept and "root" not in secrets


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("finds_voters", "claim", "is_retired"),
    [(False, "other", False), (True, "state-demo-web-0", False), (True, "state-demo-web-ui-0", True)],
)
def test_changed_labels_retire_no_member(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    secrets: Secrets,
    finds_voters: bool,
    claim: str,
    is_retired: bool,
) -> None:
    def list_objects(resource: str, **query: str) -> dict[str, str]:
        if resource == "persistentvolumeclaims":
            return {} if query else {claim: "1"}
        return {"demo-voters-0": "2"} if finds_voters and "voters" in query["labelSelector"] else {}

    commands: list[tuple[str, ...]] = []
    offline = msgspec.structs.replace(ALIVE, name="web-0123abcd", alive=False)
    listing = SimpleNamespace(voters=[], nodes=[offline], name=offline.name)
    secrets["mesh"] = {"kind.web": b"web"}
    pod = VoterPod("mesh", "demo-voters-0", tmp_path / "node")
    prepare(pod, tmp_path / "token")
    for name in ("leads", "apply_rules", "renew_tokens"):
        monkeypatch.setattr(controller, name, lambda argument: True)
    monkeypatch.setattr(controller, "GONE_S", 0)
    monkeypatch.setattr(VoterPod, "read", lambda *arguments: listing)
    monkeypatch.setattr(VoterPod, "run", lambda pod, *words, **options: commands.append(words))
    monkeypatch.setattr(membership, "node_at", lambda host, port: None)
    monkeypatch.setattr(api, "_list", list_objects)
    controller.Controller(0).step(pod)
    steps = [words[1] for words in commands if words[0] == "node" and offline.id in words]
    assert steps == (["retire", "accept", "rm"] if is_retired else [])


def test_only_the_node_of_a_pod_becomes_a_voter_and_then_the_copy_of_the_passphrase_is_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, secrets: Secrets
) -> None:
    voters = ["voter-0"]
    ids = {"voter-0": "0", "voter-1-0123abcd": "1", "voter-1-deadbeef": "2", "web-0123abcd": "3"}
    hosts = {"voters-0.voters": ("voter-0", "0")}

    def step() -> None:
        controller.Controller(0).step(VoterPod("mesh", "voters-0", tmp_path / "node"))

    def read(*arguments: object) -> SimpleNamespace:
        rows = [SimpleNamespace(name=name, responds=True, role="follower") for name in voters]
        nodes = [
            msgspec.structs.replace(ALIVE, name=name, id=ids[name], voter=name in voters) for name in ids
        ]
        return SimpleNamespace(voters=rows, nodes=nodes)

    secrets["mesh-plan"] = plan_secret(voters=2)
    prepare(VoterPod("mesh", "voters-0", tmp_path / "node"), tmp_path / "token")
    for name in ("leads", "apply_rules", "renew_tokens"):
        monkeypatch.setattr(controller, name, lambda argument: True)
    monkeypatch.setattr(VoterPod, "read", read)
    monkeypatch.setattr(VoterPod, "run", lambda pod, *words, root: voters.append(words[-1]))
    monkeypatch.setattr(membership, "node_at", lambda host, port: hosts.get(host))
    monkeypatch.setattr(api, "active_pods", lambda selector: {})
    secrets["mesh"]["node.1"] = b"voter-1-deadbeef"
    step()
    # A worker, and a node whose name the voters have recorded for another key.
    for node in (("web-0123abcd", "3"), ("voter-1-deadbeef", "4")):
        hosts["voters-1.voters"] = node
        step()
    assert voters == ["voter-0"]
    hosts["voters-1.voters"] = "voter-1-0123abcd", "1"
    step()
    assert voters == ["voter-0", "voter-1-0123abcd"] and "unlock" in secrets
    step()
    assert "unlock" not in secrets and "root" in secrets


def test_an_empty_volume_creates_no_second_mesh(
    tmp_path: Path, secrets: Secrets, caplog: pytest.LogCaptureFixture
) -> None:
    secrets["mesh"] = {"cluster": b"00"}
    with pytest.raises(ConfigError, match="no join token"):
        prepare(VoterPod("mesh", "voters-0", tmp_path / "node"), tmp_path / "token")
    assert not (tmp_path / "node").exists() and "delete that Secret to create a new mesh" in caplog.text


@pytest.mark.deploy
async def test_the_rules_follow_the_values_and_wrong_ones_change_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, secrets: Secrets
) -> None:
    def release(rules: str) -> tuple[bool, str]:
        secrets["mesh-plan"] = plan_secret(rules)
        pod = VoterPod("mesh", "voters-0", tmp_path / "hub")
        return apply_rules(pod), pod.read(Revision, "rules", "export").text

    async with founded(tmp_path, "hub") as machines:
        monkeypatch.setenv("MESHFOLD_NATS", machines.server.url)
        assert await asyncio.to_thread(release, RULES) == (True, RULES)
        assert await asyncio.to_thread(release, RULES.replace("publishes", "publish")) == (False, RULES)
        assert "the value `rules` is not in force" in caplog.text and ":2" in caplog.text
        assert await asyncio.to_thread(release, "") == (True, RULES)
        assert await asyncio.to_thread(release, "[roles]") == (True, "[roles]")


async def test_a_worker_joins_once_and_starts_again_if_its_token_was_replaced(tmp_path: Path) -> None:
    folder = tmp_path / "worker"
    token_file = tmp_path / "token"
    folder.mkdir()
    (folder / "join.body").write_bytes(bytes(32))
    async with founded(tmp_path, "hub") as machines:
        token_file.write_text(machines.invite("web").encode())
        with pytest.raises(ConfigError, match="another token"):
            await asyncio.to_thread(join_worker, folder, token_file)
        await asyncio.to_thread(join_worker, folder, token_file)
    token_file.unlink()
    join_worker(folder, token_file)
    assert MemberFolder.open(folder).enrolment().identity.name == "web"
    assert (tmp_path / "worker.invalid-1/join.body").exists()


async def test_a_voter_renames_its_folder_only_for_a_newer_signed_list_without_it(
    tmp_path: Path, secrets: Secrets
) -> None:
    folder = tmp_path / "c"

    def signed_list() -> bytes:
        current = KnownVoters.saved_in(machines.context("hub")).current
        return b"" if current is None else current.encode()

    def start(entry: bytes) -> None:
        secrets["mesh"] = {"voter-list": entry, "retired.2": b"c", "token.voter-2": b"token"}
        prepare(VoterPod("mesh", "voters-2", folder), tmp_path / "token")

    async with founded(tmp_path, "hub") as machines:
        await machines.join("b", "c")
        async with machines.admin() as admin:
            await admin.add("b")
            await until(signed_list)
            earlier = signed_list()
            await admin.add("c")
            await machines.stop("c")
            await admin.remove("c")
        await until(lambda: KnownVoters.saved_in(machines.context("hub")).number == 3)
        newer = signed_list()
    files = {path.relative_to(folder) for path in folder.rglob("*")}
    forged = newer[:-1] + bytes([newer[-1] ^ 1])
    for entry in (b"", b"\xff", *map(b64encode, (b"junk", earlier, forged))):
        start(entry)
        assert folder.exists()
    start(b64encode(newer))
    renamed = tmp_path / "c.invalid-1"
    assert not folder.exists() and {path.relative_to(renamed) for path in renamed.rglob("*")} == files


def test_a_release_that_is_being_restored_creates_no_mesh(tmp_path: Path, secrets: Secrets) -> None:
    secrets["mesh-plan"] = plan_secret(restore=True)
    with pytest.raises(ConfigError, match="copy a backup of a voter"):
        prepare(VoterPod("mesh", "voters-0", tmp_path / "node"), tmp_path / "token")
    assert not (tmp_path / "node").exists() and "mesh" not in secrets


@pytest.mark.deploy
async def test_links_follow_the_values(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, secrets: Secrets
) -> None:
    def release(site: str, other: str, links: PlannedLinks) -> tuple[bool, list[str]]:
        secrets[f"{site}-plan"] = plan_secret(f'[links.{other}]\nrelay = "nats://127.0.0.1:1"\n', links=links)
        pod = VoterPod(site, "voters-0", tmp_path / site / "hub")
        is_applied = apply_rules(pod) and apply_links(pod, read_link_tokens(pod))
        return is_applied, [row.summary.site for row in pod.read(LinkListing, "link", "ls").links]

    async with founded(tmp_path / "harbour", "hub") as machines:
        monkeypatch.setenv("MESHFOLD_NATS", machines.server.url)
        invite = PlannedLinks(invite={"ship": PlannedInvite(own_name="harbour")})
        await asyncio.to_thread(release, "harbour", "ship", invite)
        token = secrets["harbour-links"]["ship"]
        await asyncio.to_thread(release, "harbour", "ship", invite)
        assert secrets["harbour-links"] == {"ship": token}
        await asyncio.to_thread(release, "harbour", "ship", PlannedLinks())
        assert secrets["harbour-links"] == {}
    async with founded(tmp_path / "ship", "hub") as machines:
        monkeypatch.setenv("MESHFOLD_NATS", machines.server.url)
        join = PlannedLinks(join={"harbour": PlannedJoin("link", own_name="ship")})
        assert await asyncio.to_thread(release, "ship", "harbour", join) == (False, [])
        assert "the Secret link has no token of harbour" in caplog.text
        secrets["link"] = {"token": token}
        assert await asyncio.to_thread(release, "ship", "harbour", join) == (True, ["harbour"])
        del secrets["link"]
        assert await asyncio.to_thread(release, "ship", "harbour", join) == (True, ["harbour"])
        assert await asyncio.to_thread(release, "ship", "harbour", PlannedLinks()) == (True, [])
