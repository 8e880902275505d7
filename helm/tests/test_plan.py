"""The decisions of the chart's controller."""

from msgspec import structs
from typer.testing import CliRunner

from meshfold_mesh.protocol.members import InviteRow, RecordedMember
from meshfold_ops.cli.app import build_app
from meshfold_ops.deploy.kubernetes.plan import Plan, gone_members, is_due, voter_changes
from meshfold_security.join import of_fleet

DAY_MS = 86_400_000


def test_voters_are_added_first_and_silent_ones_are_removed_before_others() -> None:
    steps = voter_changes(["a", "new"], {"a": True, "b": True, "c": False})
    assert steps == [("add", "new"), ("rm", "c"), ("rm", "b")]
    for verb, _ in steps:
        assert CliRunner().invoke(build_app(), ["voter", verb, "--help"]).exit_code == 0


def test_no_voter_is_removed_before_every_pod_has_reported() -> None:
    assert voter_changes(["a", None, "c"], {"a": True, "b": False}) == [("add", "c")]


ALIVE = RecordedMember(
    "web-1",
    "1",
    [],
    alive=True,
    retired=False,
    dormant=False,
    voter=False,
    incarnation=None,
    not_after_ms=0,
    may_be_offline=False,
)
MEMBERS = [ALIVE, structs.replace(ALIVE, id="2", alive=False)]


def test_a_silent_member_is_kept_while_it_may_be_a_pod_that_is_cut_off() -> None:
    assert gone_members(MEMBERS, pods=["web-a", "web-b"], claims=[]) == set()
    assert gone_members(MEMBERS, pods=["web-a"], claims=[]) == {"2"}


def test_the_member_of_a_removed_pod_is_kept_until_its_volume_claim_is_deleted() -> None:
    assert gone_members(MEMBERS, pods=["web-0"], claims=["state-web-0", "state-web-1"]) == set()
    assert gone_members(MEMBERS[1:], pods=[], claims=["state-web-0"]) == set()
    assert gone_members(MEMBERS, pods=["web-0"], claims=["state-web-0"]) == {"2"}


def test_a_kind_does_not_claim_the_members_of_a_kind_with_a_longer_name() -> None:
    assert of_fleet("web", "web-0123abcd")
    assert not of_fleet("web", "web-api-0123abcd")


def test_a_restore_keeps_the_tokens_that_workers_mount_and_creates_no_others() -> None:
    plan = Plan("plant", "", 1, ["old", "new"], "", "unlock", "passphrase", True, restore=True)
    assert plan.tokens(present=["token.old", "token.removed"]) == ["token.voter-0", "token.old"]


def test_a_token_is_due_after_half_of_its_time_or_uses() -> None:
    token = InviteRow("1", "mesh", "", "web", [], 30 * DAY_MS, "open", uses=1000, used=499)
    assert not is_due(token, 14 * DAY_MS)
    assert is_due(token, 16 * DAY_MS)
    assert is_due(structs.replace(token, used=500), 0)
