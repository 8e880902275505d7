"""Hostile grants are refused, and change nothing.

Each row of docs/contributing/hostile.toml is tested in at least a hundred variants.
"""

import os
import random
import struct
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshfold.core.errors import FrameRejected, GrantDenied, GrantExpired, GrantRevoked
from meshfold.core.ports import Reason
from meshfold.security import Capability, Grant
from meshfold_core.model.registry import Action
from meshfold_security import Challenges, GrantStore, Issuer, Policy, prove_possession
from meshfold_security.capability import check_pattern
from meshfold_security.caveat import Caveat, CaveatKind, decode_caveats, encode_caveats
from meshfold_security.grant import KeySigner
from meshfold_security.grant_store import CHECKS
from meshfold_security.identity import SKEW_MS
from security.tests.hostile import VARIANTS, refused_as
from security.tests.parties import CLUSTER, LIFE_MS, NOW_MS, SECRET, Mesh, Party

READ = Action.META_READ | Action.PAYLOAD_OPEN
ALL = READ | Action.DELEGATE
WIDE = "read.logical.edge.>"


class Bench:
    """Creates valid and invalid grants, and presents them to a grant book that must not change."""

    def __init__(self) -> None:
        self.mesh = Mesh()
        self.seed = random.randrange(2**32)
        self.rng = random.Random(self.seed)
        self.holder = Ed25519PrivateKey.generate()
        self.below = Ed25519PrivateKey.generate()

    @staticmethod
    def pub(key: Ed25519PrivateKey) -> bytes:
        """Its public key."""
        return key.public_key().public_bytes_raw()

    def link(
        self, signer: Ed25519PrivateKey, subject: bytes, parent: Grant | None = None, **changes: Any
    ) -> Grant:
        """One signed link."""
        fields: dict[str, Any] = {
            "cluster": CLUSTER,
            "capabilities": (Capability(ALL, WIDE),),
            "not_before_ms": NOW_MS - 1000,
            "not_after_ms": NOW_MS + 60_000,
            "policy_epoch": 0,
            "depth_left": 2,
        }
        return Grant.issue(KeySigner(signer), subject_pub=subject, parent=parent, **(fields | changes))

    def root(self, **changes: Any) -> Grant:
        """A grant of the authority to the holder."""
        grant = self.mesh.authority.issue_grant(
            self.pub(self.holder),
            changes.pop("capabilities", (Capability(ALL, WIDE),)),
            **(
                {
                    "not_before_ms": NOW_MS - 1000,
                    "not_after_ms": NOW_MS + 60_000,
                    "policy_epoch": 0,
                    "depth_left": 2,
                }
                | changes
            ),
        )
        return grant

    def child(self, parent: Grant | None = None, **changes: Any) -> Grant:
        """What the holder made of it for somebody else."""
        changes.setdefault("depth_left", 1)
        return self.link(self.holder, self.pub(self.below), parent or self.root(), **changes)

    def refuses(self, raws: Iterable[bytes], *reasons: str, book: GrantStore | None = None) -> int:
        """Show each to the book."""
        count = 0
        book = book or self.mesh.book
        before = book.fingerprint()
        for raw in raws:
            found = refused_as(lambda raw=raw: book.add(Grant.parse(raw), NOW_MS))  # type: ignore[misc]
            assert found in reasons, f"{found} instead of {reasons}, variant {count}, seed {self.seed}"
            assert book.fingerprint() == before, f"the book changed, variant {count}, seed {self.seed}"
            count += 1
        assert book.decide(self.mesh.hub.identity.tag, Action.META_READ, SECRET).allowed
        return count


@pytest.fixture(scope="module")
def bench() -> Bench:
    """One mesh for all rows."""
    return Bench()


def many(make: Callable[[], Grant]) -> Iterable[bytes]:
    """Return a hundred variants."""
    return (make().raw for _ in range(VARIANTS))


@pytest.mark.covers("HG1")
def test_any_flipped_bit_in_any_link_is_refused(bench: Bench) -> None:
    raw = bench.child().raw
    flips = (
        raw[:at] + bytes([raw[at] ^ 1 << bench.rng.randrange(8)]) + raw[at + 1 :] for at in range(len(raw))
    )
    reasons = ("sig", "root", "depth", "time", "cluster", "format", "size", "ext", "short", "key", "pattern")
    assert bench.refuses(flips, *reasons, "attenuation", "delegate") >= VARIANTS


@pytest.mark.covers("HG2")
def test_a_root_that_is_not_pinned_is_refused_before_any_signature(bench: Bench) -> None:
    stranger = Ed25519PrivateKey.generate()
    bench.refuses(many(lambda: bench.link(stranger, bench.pub(bench.holder))), "root")
    garbage = bench.link(stranger, bench.pub(bench.holder)).raw[:-64] + bytes(64)
    bench.refuses([garbage] * VARIANTS, "root")


@pytest.mark.parametrize(
    ("above", "below"),
    [
        ("read.logical.edge.>", "read.logical.>"),
        (SECRET.text, "read.logical.edge.>"),
        ("read.>", ">"),
        ("read.logical.edge.>", "read.logical.edg.>"),
        ("read.logical.edge.vault.>", "read.logical.edge.vaul.>"),
    ],
)
@pytest.mark.covers("HG3")
def test_a_wider_pattern_is_refused(bench: Bench, above: str, below: str) -> None:
    parent = bench.root(capabilities=(Capability(ALL, above),))
    wider = (Capability(Action.META_READ, below),)
    bench.refuses(many(lambda: bench.child(parent, capabilities=wider)), "attenuation")


@pytest.mark.covers("HG4")
def test_an_added_action_is_refused(bench: Bench) -> None:
    added = [action for action in Action if not action & ALL]
    raws = (
        bench.child(capabilities=(Capability(READ | bench.rng.choice(added), WIDE),)).raw
        for _ in range(VARIANTS)
    )
    bench.refuses(raws, "attenuation")


@pytest.mark.covers("HG5")
def test_a_child_outside_its_parents_time_is_refused(bench: Bench) -> None:
    late = (bench.child(not_after_ms=NOW_MS + 60_001 + extra).raw for extra in range(VARIANTS))
    bench.refuses(late, "time")
    early = (bench.child(not_before_ms=NOW_MS - 1001 - extra).raw for extra in range(VARIANTS))
    bench.refuses(early, "time")


@pytest.mark.covers("HG6")
def test_depth_must_shrink_and_chains_end_at_four(bench: Bench) -> None:
    bench.refuses((bench.child(depth_left=2 + extra).raw for extra in range(VARIANTS)), "depth")
    four = bench.child(bench.root(depth_left=9), depth_left=8)
    for depth in (7, 6):
        four = bench.link(bench.below, bench.pub(bench.below), four, depth_left=depth)
    bench.mesh.book.add(four, NOW_MS)
    one_more = bench.child().raw
    bench.refuses([four.raw + one_more] * VARIANTS, "depth", "size")
    # The same link twice is a loop: its parent is not itself.
    loop = bench.child()
    bench.refuses([loop.raw + loop.links[-1].raw] * VARIANTS, "depth")


@pytest.mark.covers("HG7")
def test_an_issuer_without_delegate_is_refused(bench: Bench) -> None:
    parent = bench.root(capabilities=(Capability(READ, WIDE),))
    bench.refuses(many(lambda: bench.child(parent, capabilities=(Capability(READ, WIDE),))), "delegate")


@pytest.mark.covers("HG8")
def test_times_that_do_not_hold_are_refused(bench: Bench) -> None:
    over = (
        bench.root(not_before_ms=NOW_MS - LIFE_MS, not_after_ms=NOW_MS - SKEW_MS - 1 - by).raw
        for by in range(VARIANTS)
    )
    bench.refuses(over, "time")
    ahead = (bench.root(not_before_ms=NOW_MS + SKEW_MS + 1 + by).raw for by in range(VARIANTS))
    bench.refuses(ahead, "time")
    bench.refuses(many(lambda: bench.root(not_before_ms=NOW_MS + 2, not_after_ms=NOW_MS + 1)), "time")
    bench.refuses(many(lambda: bench.root(not_after_ms=2**64 - 1)), "time")
    edge = bench.root(not_before_ms=NOW_MS - LIFE_MS, not_after_ms=NOW_MS - SKEW_MS)
    bench.mesh.book.add(edge, NOW_MS)


@pytest.mark.covers("HG9")
def test_a_grant_of_another_mesh_is_refused(bench: Bench) -> None:
    other = Mesh()
    bench.refuses([other.hub.grant.raw] * VARIANTS, "root")
    from meshfold_security import Authority

    elsewhere = Authority(b"d" * 16, bench.mesh.authority._identity_key, bench.mesh.authority._grant_key)
    strays = (
        elsewhere.issue_grant(
            bench.pub(bench.holder),
            (Capability(READ, WIDE),),
            not_before_ms=NOW_MS - 1000,
            not_after_ms=NOW_MS + 1000,
            policy_epoch=0,
        ).raw
        for _ in range(VARIANTS)
    )
    bench.refuses(strays, "cluster")


@pytest.mark.covers("HG12")
def test_a_revoked_link_ancestor_or_key_no_longer_allows(bench: Bench) -> None:
    picks: tuple[Callable[[Grant], bytes], ...] = (
        lambda grant: grant.links[-1].hash,
        lambda grant: grant.links[0].hash,
        lambda grant: grant.links[0].subject_pub,
        lambda grant: grant.links[-1].subject_pub,
    )
    for pick in picks:
        mesh = Mesh()
        fresh = Bench()
        fresh.mesh = mesh
        grant = fresh.child()
        mesh.book.add(grant, NOW_MS)
        assert mesh.book.decide(grant.tag, Action.META_READ, SECRET).allowed
        mesh.book.set_policy(Policy(1, frozenset({pick(grant)})))
        with pytest.raises(GrantRevoked):
            mesh.book.require(grant.tag, Action.META_READ, SECRET)
        assert mesh.book.decide(mesh.hub.identity.tag, Action.META_READ, SECRET).allowed


@pytest.mark.covers("HG13")
def test_an_older_policy_is_refused_and_the_epoch_stays(bench: Bench) -> None:
    mesh = Mesh()
    mesh.book.set_policy(Policy(2**20, frozenset()))
    for _ in range(VARIANTS):
        older = Policy(bench.rng.randrange(2**20), frozenset({os.urandom(32)}))
        assert refused_as(lambda older=older: mesh.book.set_policy(older)) == "policy"  # type: ignore[misc]
        assert mesh.book.policy == Policy(2**20, frozenset())


@pytest.mark.covers("HG15")
def test_what_is_not_canonical_is_refused(bench: Bench) -> None:
    raw = bench.root().raw
    flags = (raw[:3] + bytes([value]) + raw[4:] for value in range(1, 256))
    bench.refuses(flags, "format")
    at = 156
    (bits,) = struct.unpack_from(">H", raw, at)
    unknown = (
        raw[:at] + struct.pack(">H", bits | high) + raw[at + 2 :] for high in (1 << 12, 1 << 15, 3 << 12)
    )
    bench.refuses(unknown, "format")
    bench.refuses([raw[:at] + bytes(2) + raw[at + 2 :]], "format")
    trailing = (raw + os.urandom(1 + extra) for extra in range(VARIANTS))
    bench.refuses(trailing, "short", "format")
    more = (raw + raw[:-64] + bytes(64) for _ in range(VARIANTS))
    bench.refuses(more, "depth")


@pytest.mark.covers("HG16")
def test_sizes_are_checked_before_any_signature(bench: Bench) -> None:
    raw = bench.root().raw
    counts = (raw[:155] + bytes([count]) + raw[156:] for count in (0, *range(33, 256)))
    assert bench.refuses(counts, "size") >= VARIANTS
    bench.refuses((raw + bytes(4097 - len(raw) + extra) for extra in range(VARIANTS)), "size")
    for pattern in ("", "a" * 201):
        assert refused_as(lambda pattern=pattern: check_pattern(pattern)) == "size"  # type: ignore[misc]


BAD = (
    *("*", "a.*b", "a.>.c", "**", "a. ", "a\0", "a\n", "..", "a..b.>", ".a.>", "a.>.", "%61.>", "Read.>"),
    *("rеad.>", "read.logical.édge.>", "read.logical.e\u0301dge.>", ">>", "a.>b", "a>", "read._5F.>"),
    *("read._5.>", "read", "read.logical.edge.vault.secret.meta.>", "read.logical.edge.vault.secret"),
)


@pytest.mark.covers("HG17")
def test_a_pattern_of_other_tokens_is_refused(bench: Bench) -> None:
    for pattern in BAD:
        assert refused_as(lambda pattern=pattern: check_pattern(pattern)) in ("pattern", "size"), pattern  # type: ignore[misc]
    raw = bench.root().raw
    at = raw.index(WIDE.encode())

    def spoiled() -> bytes:
        place = at + bench.rng.randrange(len(WIDE))
        return raw[:place] + bytes([bench.rng.choice(b" *%\0\n\t/AZ~\x7f\xc3\xff$")]) + raw[place + 1 :]

    bench.refuses((spoiled() for _ in range(VARIANTS)), "pattern", "format")


@pytest.mark.covers("HG18", "HG19")
def test_payload_and_metadata_are_apart() -> None:
    from meshfold.core.errors import KeyMissing
    from security.tests.parties import Party

    mesh = Mesh()
    payload = Party(mesh, "payload", Capability(Action.PAYLOAD_OPEN, ">"))
    frame = mesh.edge.seal()
    for party, form, raw in (
        (payload, "m", frame.meta_only()),
        (payload, "d", frame.whole()),
        (mesh.meta, "d", frame.whole()),
    ):
        with pytest.raises(KeyMissing):
            party.opener.open_events(form, SECRET, raw)  # type: ignore[arg-type]
        assert party.opener.counters() == {"epoch": 1}
        party.opener.counters().clear()
        party.opener._rejected.clear()
    assert payload.keyring.key_for("d", SECRET)


@pytest.mark.covers("HG26")
def test_negative_answers_cost_no_signature(bench: Bench) -> None:
    """Grants of other authorities, and known invalid ones, are refused without checking a signature."""
    mesh = bench.mesh
    before = mesh.book.verifications
    bad = bench.child().raw
    bad = bad[:-1] + bytes([bad[-1] ^ 1])
    for _ in range(VARIANTS):
        with pytest.raises(FrameRejected):
            mesh.book.add(Grant.parse(bad), NOW_MS)
    assert mesh.book.verifications == before + 1


@pytest.mark.covers("HW15", "HW16")
def test_caveats_are_strict(bench: Bench) -> None:
    events = Caveat(CaveatKind.EVENTS_PER_S, (100,))
    good = encode_caveats((events, Caveat(CaveatKind.OPEN_BYTES, (1 << 20,))))
    assert decode_caveats(good)[0] == events
    overrun = (good[:1] + bytes([size]) + good[2:] for size in range(256) if size != good[1])
    doubled = [good[:6] * 2, good[6:] + good[:6], good[:6] + b"\x03\x08" + struct.pack(">II", 2, 1)]
    unknown = (bytes([kind, 1, 0]) for kind in (0, *range(5, 256)))
    cut = (good[:size] for size in range(len(good)) if size not in (0, 6))
    for data in (*overrun, *doubled, *unknown, *cut):
        assert refused_as(lambda data=data: decode_caveats(data)) == "ext"  # type: ignore[misc]
    raw = bench.root(capabilities=(Capability(READ, WIDE, (events,)),)).raw
    at = raw.index(bytes([1, 4]), 156)
    bench.refuses((raw[:at] + bytes([kind]) + raw[at + 1 :] for kind in range(5, 256)), "ext")


def test_a_caveat_may_be_tightened_and_never_loosened_or_dropped(bench: Bench) -> None:
    parent = bench.root(capabilities=(Capability(ALL, WIDE, (Caveat(CaveatKind.EVENTS_PER_S, (100,)),)),))
    for limit in range(101, 101 + VARIANTS):
        wider = Capability(READ, WIDE, (Caveat(CaveatKind.EVENTS_PER_S, (limit,)),))
        bench.refuses([bench.child(parent, capabilities=(wider,)).raw], "attenuation")
    bench.refuses([bench.child(parent, capabilities=(Capability(READ, WIDE),)).raw], "attenuation")
    tight = Capability(READ, WIDE, (Caveat(CaveatKind.EVENTS_PER_S, (100,)),))
    bench.mesh.book.add(bench.child(parent, capabilities=(tight,)), NOW_MS)


def proof_of(mesh: Mesh, keys: Any, challenges: Any, **changes: Any) -> tuple[bytes, dict[str, Any]]:
    """Return a proof of possession, and the arguments of the verifier."""
    signed_data: dict[str, Any] = {"verb": "keys", "request": b"these grants", "incarnation": b"i" * 8}
    signed_data["challenge"] = challenges.issue(keys.node_pub, mesh.clock.ms)
    fields: dict[str, Any] = {"cluster": CLUSTER, "verifier_pub": mesh.voter.keys.node_pub} | signed_data
    return prove_possession(keys, **(fields | changes)), signed_data | {
        "subject_pub": keys.node_pub,
        "now_ms": mesh.clock.ms,
    }


@pytest.mark.covers("HG10")
def test_a_stolen_grant_without_its_key_proves_nothing(bench: Bench) -> None:
    mesh = bench.mesh
    challenges = Challenges(CLUSTER, mesh.voter.keys.node_pub)
    for _ in range(VARIANTS):
        _, told = proof_of(mesh, mesh.hub.keys, challenges)
        stolen, _ = proof_of(mesh, mesh.edge.keys, challenges, challenge=told["challenge"])
        assert refused_as(lambda s=stolen, t=told: challenges.check(s, **t)) == "pop"  # type: ignore[misc]
        for wrong in (
            {"verifier_pub": mesh.edge.keys.node_pub},
            {"cluster": b"d" * 16},
            {"verb": "grants"},
            {"request": b"other grants"},
            {"incarnation": b"j" * 8},
        ):
            proof, told = proof_of(mesh, mesh.hub.keys, challenges, **wrong)
            assert refused_as(lambda p=proof, t=told: challenges.check(p, **t)) == "pop"  # type: ignore[misc]
    proof, told = proof_of(mesh, mesh.hub.keys, challenges)
    challenges.check(proof, **told)


@pytest.mark.covers("HG11")
def test_a_proof_is_taken_once_in_time_and_from_its_subject(bench: Bench) -> None:
    mesh = bench.mesh
    challenges = Challenges(CLUSTER, mesh.voter.keys.node_pub)
    for _ in range(VARIANTS):
        proof, told = proof_of(mesh, mesh.hub.keys, challenges)
        challenges.check(proof, **told)
        assert refused_as(lambda p=proof, t=told: challenges.check(p, **t)) == "pop"  # type: ignore[misc]
        proof, told = proof_of(mesh, mesh.hub.keys, challenges)
        late = told | {"now_ms": told["now_ms"] + 30_001}
        assert refused_as(lambda p=proof, t=late: challenges.check(p, **t)) == "pop"  # type: ignore[misc]
        made_up = told | {"challenge": os.urandom(16)}
        assert refused_as(lambda p=proof, t=made_up: challenges.check(p, **t)) == "pop"  # type: ignore[misc]


def test_the_receiver_keeps_the_budget_of_a_senders_grant() -> None:
    from security.tests.parties import Party

    mesh = Mesh()
    caveats = (Caveat(CaveatKind.EVENTS_PER_S, (100,)), Caveat(CaveatKind.OPEN_BYTES, (10_000,)))
    limited = Party(mesh, "limited", Capability(Action.OWN, SECRET.text, caveats))
    opener = mesh.hub.opener
    for number in range(10):
        opener.open_events("d", SECRET, limited.seal(count=10, first_seq=1 + 10 * number).whole())
    for number in range(VARIANTS):
        frame = limited.seal(count=1 + number % 9, first_seq=101).whole()
        assert refused_as(lambda raw=frame: opener.open_events("d", SECRET, raw)) == "limit"  # type: ignore[misc]
    assert opener.counters() == {"limit": VARIANTS}
    mesh.clock.ms += 500
    opener.open_events("d", SECRET, limited.seal(count=50, first_seq=101).whole())
    assert refused_as(lambda: opener.open_events("d", SECRET, limited.seal(first_seq=151).whole())) == "limit"
    mesh.clock.ms += 1000
    large = limited.seal(payload=bytes(20_000), first_seq=151).whole()
    assert refused_as(lambda: opener.open_events("d", SECRET, large)) == "limit"
    # Nobody else pays for it.
    opener.open_events("d", SECRET, mesh.edge.seal(count=5000).whole())


def test_a_revocation_outranks_an_end_and_an_end_outranks_nothing_at_all() -> None:
    """The reason of a denial does not depend on the order in which the grants arrived."""
    wanted = [
        (("old", "revoked"), Reason.REVOKED, GrantRevoked),
        (("revoked", "old"), Reason.REVOKED, GrantRevoked),
        (("old", "other"), Reason.EXPIRED, GrantExpired),
        (("other",), Reason.NOT_GRANTED, GrantDenied),
        (("revoked", "old", "good"), Reason.ALLOWED, None),
    ]
    own = Capability(Action.OWN, SECRET.text)
    for names, reason, error in wanted:
        mesh = Mesh()
        edge = Party(mesh, "second")
        grants = {
            "old": mesh.grant(edge, own, not_after_ms=NOW_MS + 1000),
            "revoked": mesh.grant(edge, own),
            "good": mesh.grant(edge, own),
            "other": mesh.grant(edge, Capability(Action.META_READ, SECRET.text)),
        }
        book = GrantStore(CLUSTER, frozenset({mesh.authority.grant_pub}), clock=mesh.clock)
        for name in names:
            book.add(grants[name], NOW_MS)
        mesh.clock.ms += 300_000
        book.set_policy(Policy(1, frozenset({grants["revoked"].hash})))
        assert book.decide(edge.identity.tag, Action.OWN, SECRET).reason is reason, names
        if error is None:
            assert book.require(edge.identity.tag, Action.OWN, SECRET).allowed
            continue
        with pytest.raises(GrantDenied) as caught:
            book.require(edge.identity.tag, Action.OWN, SECRET)
        assert type(caught.value) is error


def test_what_a_node_shows_costs_no_more_than_its_allowance(bench: Bench) -> None:
    book = bench.mesh.book
    clock = bench.mesh.clock
    edge = bench.mesh.edge
    hub = bench.mesh.hub
    raw = edge.grant.raw

    def forged() -> Grant:
        return Grant.parse(raw[:-64] + os.urandom(64))

    assert refused_as(lambda: book.show(hub.identity.tag, edge.grant, NOW_MS)) == "grant"
    before = book.verifications
    reasons = Counter[str]()
    for _ in range(5000):
        reasons[refused_as(lambda: book.show(edge.identity.tag, forged(), NOW_MS))] += 1
    assert reasons == {"sig": CHECKS.amount, "limit": 5000 - CHECKS.amount}
    assert book.verifications == before + CHECKS.amount
    # Others are not concerned, what is held already costs nothing, and time gives it back.
    fresh = bench.mesh.authority.issue_grant(
        hub.keys.node_pub,
        (Capability(READ, WIDE),),
        not_before_ms=NOW_MS,
        not_after_ms=NOW_MS + 1000,
        policy_epoch=0,
    )
    book.show(hub.identity.tag, fresh, NOW_MS)
    book.show(edge.identity.tag, edge.grant, NOW_MS)
    clock.ms += 1000
    assert refused_as(lambda: book.show(edge.identity.tag, forged(), NOW_MS)) == "sig"


def test_a_cached_decision_ends_when_the_issuer_expires_before_its_grant() -> None:
    mesh = Mesh()
    issuer = Issuer.generate(mesh.authority, not_before_ms=0, not_after_ms=NOW_MS + LIFE_MS)
    keys = mesh.outsider.keys
    grant = issuer.issue_grant(keys.node_pub, (Capability(Action.OWN, ">"),), not_after_ms=NOW_MS + LIFE_MS)
    issuer_end_ms = NOW_MS + LIFE_MS // 2
    mesh.book.set_issuer_expiries({grant.links[0].subject_pub: issuer_end_ms})
    mesh.book.add(grant, NOW_MS)
    mesh.clock.ms = issuer_end_ms + SKEW_MS
    mesh.book.require(keys.tag, Action.OWN, SECRET)
    mesh.clock.ms += 1
    with pytest.raises(GrantExpired):
        mesh.book.require(keys.tag, Action.OWN, SECRET)


def test_an_expired_grant_that_is_shown_again_and_again_uses_up_nothing(bench: Bench) -> None:
    book = bench.mesh.book
    edge = bench.mesh.edge
    ended = bench.mesh.authority.issue_grant(
        edge.keys.node_pub,
        (Capability(READ, WIDE),),
        not_before_ms=NOW_MS - LIFE_MS,
        not_after_ms=NOW_MS - LIFE_MS // 2,
        policy_epoch=0,
    )
    for _ in range(2 * CHECKS.amount):
        assert refused_as(lambda: book.show(edge.identity.tag, ended, NOW_MS)) == "time"
