"""Renewals do not pile up: not over many generations, not near the end of the issuer,
and not for queries that overlap.
"""

import asyncio
import time
from pathlib import Path

import pytest

from mesh.tests.support.expiring_grants import ended, guest_of, rotations
from mesh.tests.support.logins import authority_of, joined
from mesh.tests.support.node_parts import control_of, parts_of
from mesh.tests.support.storing import COUNTS, READING
from mesh.tests.support.waiting import WAIT_S
from mesh.tests.support.wrong_clocks import DAY_S, set_clock, start_with
from meshfold.mesh import Node
from meshfold.security import Grant
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.grants import GRANT_REVOKE, RevokeGrant
from meshfold_mesh.voter.state.credential_renewal import logged_grants, renew_grants
from meshfold_mesh.voter.state.renewal_policy import FOR_EVER
from meshfold_security.grant_store import GRANTS_EACH_MAX

pytestmark = pytest.mark.slow

DAY_MS = DAY_S * 1000


@pytest.mark.parametrize("grace_ms", [0, 30 * DAY_MS])
async def test_each_renewal_ends_later_than_all_before(
    mesh: LocalMesh, tmp_path: Path, grace_ms: int
) -> None:
    async with mesh.node("hub"):
        member = (await joined(mesh, tmp_path / "guest", (int(READING), COUNTS.address))).enrolment()
    authority = authority_of(mesh)
    held = list(member.grants)
    start_ms = time.time_ns() // 1_000_000
    for now_ms in range(start_ms, start_ms + 100 * DAY_MS, DAY_MS // 4):
        fresh = renew_grants(authority, member.identity, held, held, now_ms, grace_ms)
        assert len(fresh) <= 1
        assert all(new.not_after_ms > old.not_after_ms for new in fresh for old in held)
        held += fresh
    assert held[-1].not_after_ms > start_ms + 100 * DAY_MS
    assert len(held) <= 7


def grants_at(hub: Node, guest: Node) -> list[Grant]:
    return logged_grants(control_of(hub).log, parts_of(guest).me.keys.node_pub)


async def test_queries_that_overlap_get_one_renewal_and_the_end_of_the_old_grant_changes_nothing(
    mesh: LocalMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start_with(monkeypatch, ())
    async with mesh.node("hub") as hub:
        folder = await joined(mesh, tmp_path / "guest", (int(READING), COUNTS.address))
        (first,) = folder.enrolment().grants
        async with guest_of(folder) as guest:
            for node in (guest, hub):
                set_clock(node, 21 * DAY_S)
            await asyncio.gather(
                *(parts_of(node).presence.credentials._ask_keys(WAIT_S) for node in [hub] + [guest] * 4)
            )
            assert len(grants_at(hub, guest)) == 2
        set_clock(hub, 31 * DAY_S)
        await ended(hub, first)
        assert all(path == () for path, _ in rotations(hub)), "only the root is rotated, by its age"
        assert not authority_of(mesh).revokes_logins


async def test_a_node_with_too_many_renewals_gets_a_later_one_and_loses_all_by_one_revocation(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        folder = await joined(mesh, tmp_path / "guest", (int(READING), COUNTS.address))
        (first,) = folder.enrolment().grants
        log = control_of(hub).log
        soon_ms = time.time_ns() // 1_000_000 + DAY_MS
        issuer = authority_of(mesh).issuer
        for prefix in ("grant/", "standing/"):
            await log.delete(prefix + first.hash.hex())
        (folder.path / f"{first.hash.hex()}.grant").unlink()
        parts_of(hub).trust.book._grants.pop(first.tag)
        for _ in range(GRANTS_EACH_MAX):
            copy = issuer.issue_grant(first.subject_pub, first.capabilities, not_after_ms=soon_ms)
            await log.put(f"grant/{copy.hash.hex()}", copy.raw)
            await log.put(f"standing/{copy.hash.hex()}", FOR_EVER.encode())
        async with guest_of(folder) as guest:
            await parts_of(guest).presence.credentials._refresh(renew_login=False)
            shown_first = next(iter(parts_of(guest).me.grants.values()))
            assert shown_first.not_after_ms > soon_ms
            logged = grants_at(hub, guest)
            assert len(logged) == GRANTS_EACH_MAX + 1
        await operator.admin.query(GRANT_REVOKE, RevokeGrant(shown_first.hash.hex()), node="hub")
        assert control_of(hub).policy_store.record.revoked == {grant.hash for grant in logged}
