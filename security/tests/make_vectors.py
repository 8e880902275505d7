"""Generates the test vectors in security/vectors:
inputs, the keys to read them, and the expected content or refusal.

Run it after a change of a format: `python -m security.tests.make_vectors`. HPKE uses a new random key for
each message, so files with such messages differ after each run. The expected results do not change.
"""

import hashlib
import json
import struct
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshfold.core import Address
from meshfold.security import Capability, Caveat, CaveatKind, Grant
from meshfold_core.model.registry import Action, FrameKind
from meshfold_security import KeyRotation, PolicyRecord, StartRecord, WrapRecord, voters_hash
from meshfold_security.channel_table import ChannelTable
from meshfold_security.derived_keys import EnrolKey
from meshfold_security.epochs import Epochs
from meshfold_security.grant import KeySigner
from meshfold_security.join import JoinAttempt, JoinToken, new_body
from meshfold_security.seal import SIG_DOMAIN, signed_bytes
from meshfold_security.secrecy_rules import SecrecyRule
from meshfold_security.stamps import Stamp, first_stamp
from security.tests.parties import (
    CLUSTER,
    LIFE_MS,
    NOW_MS,
    OTHER,
    SECRET,
    Mesh,
    Party,
    channel_sides,
    derived_keys,
)
from security.tests.voter_lists import VoterLists

FOLDER = Path(__file__).resolve().parent.parent / "vectors"
Case = dict[str, Any]


def changed(raw: bytes, place: int, *values: int) -> bytes:
    """Return the bytes with a part replaced. A negative position counts from the end."""
    place %= len(raw)
    return raw[:place] + bytes(values) + raw[place + len(values) :]


def flip(raw: bytes, place: int) -> bytes:
    """Return the bytes with one flipped bit."""
    return changed(raw, place, raw[place] ^ 1)


def case(name: str, raw: bytes, expect: Any, **context: Any) -> Case:
    """One case: `expect` is what it holds, or the class of failure as text."""
    told = {"refused": expect} if isinstance(expect, str) else {"holds": expect}
    return {"name": name, "input": raw.hex(), **context, "expect": told}


def node_keys(mesh: Mesh, address: Address) -> list[Case]:
    """Return the root keys of this mesh for every epoch that the route needs."""
    vectors = {vector[:1] for _, vector in mesh.epochs.timeline(address.tokens)}
    return [
        {"class": one, "path": [], "epochs": list(vector), "key": mesh.tree.key(one, (), vector).hex()}
        for one in ("m", "d")
        for vector in sorted(vectors)
    ]


class Frames:
    """Frames of a sender whose route had one key rotation."""

    def __init__(self) -> None:
        self.mesh = Mesh()
        self.edge = self.mesh.edge
        self.mesh.rotate(SECRET.tokens[:4])
        self.edge.fetch_keys()
        self.edge.keyring.set_epochs(self.mesh.epochs, 1, NOW_MS)
        self.plain = self.holds(b"the metadata", b"the payload")

    def case(
        self, name: str, raw: bytes, expect: Any, form: str = "d", address: Address = SECRET, suite: int = 1
    ) -> Case:
        """One case."""
        return case(
            name,
            raw,
            expect,
            form=form,
            address=address.text,
            suite=suite,
            sender_pub=self.edge.keys.node_pub.hex(),
            sender=self.edge.identity.raw.hex(),
            keys=node_keys(self.mesh, address),
            epochs=[list(vector) for _, vector in self.mesh.epochs.timeline(address.tokens)],
            now_ms=NOW_MS,
        )

    @staticmethod
    def holds(meta: bytes, payload: bytes | None, seq: int = 1, count: int = 1) -> Case:
        """What a frame holds."""
        data = payload.hex() if payload is not None else None
        return {"meta": meta.hex(), "payload": data, "first_seq": seq, "n_events": count}


def frame_cases() -> list[Case]:
    """Return event frames in both forms and suites, compressed, and in a later epoch,
    and frames with each kind of error.
    """
    f = Frames()
    frame = f.edge.seal()
    raw = frame.whole()
    long = f.edge.seal(meta=b"m" * 3000, payload=b"p" * 30_000, compress=True)
    many = f.edge.seal(first_seq=2**40, count=4096).whole()
    out = [
        f.case("whole", raw, f.plain),
        f.case("metadata only", frame.meta_only(), f.holds(b"the metadata", None), "m"),
        f.case("another route", f.edge.seal(OTHER).whole(), f.plain, address=OTHER),
        f.case("both sections compressed", long.whole(), f.holds(b"m" * 3000, b"p" * 30_000)),
        f.case("numbers", many, f.holds(b"the metadata", b"the payload", 2**40, 4096)),
        f.case("a byte too many", raw + b"x", "ext"),
        f.case("the frame of another route", raw, "route", address=OTHER),
        f.case("a minute ahead", f.edge.seal(hlc=(NOW_MS + 60_001) << 16).whole(), "clock"),
        f.case("older than a minute", f.edge.seal(hlc=(NOW_MS - 60_001) << 16).whole(), "age"),
        f.case("number 0", f.edge.seal(first_seq=0).whole(), "replay"),
        f.case("another sender", f.mesh.hub.seal().whole(), "member"),
        f.case("altered by its own sender", resigned(f.edge, changed(raw, 110, raw[110] ^ 1)), "tag"),
        f.case("flags altered by its own sender", resigned(f.edge, changed(long.whole(), 3, raw[3])), "tag"),
    ]
    out += [f.case(f"cut at {size}", raw[:size], "short") for size in range(0, 96, 19)]
    out += broken_fields(f, raw)
    out += chunk_cases(f)
    f.edge.keyring.set_epochs(f.mesh.epochs, 2, NOW_MS)
    out.append(f.case("ChaCha20-Poly1305", f.edge.seal().whole(), f.plain, suite=2))
    return out


def chunk_cases(f: Frames) -> list[Case]:
    """Return a batch in one chunk, the first of two chunks, and invalid chunks."""
    whole = (12).to_bytes(4, "big") + b"the metadata" + b"the payload"
    digest = hashlib.sha256(whole).digest()

    def chunk(index: int, count: int, named: bytes, part: bytes, *, last: bool) -> bytes:
        place = struct.pack(">II", index, count) + named
        sealed = f.edge.seal(meta=place, payload=part, kind=FrameKind.CHUNK, last=last, compress=True)
        return sealed.whole()

    beyond = (99).to_bytes(4, "big") + b"short"
    only = chunk(0, 1, digest, whole, last=True)
    found = f.case("a chunk that is the whole", only, f.plain)
    first = f.case(
        "the first of two chunks", chunk(0, 2, digest, bytes(524_288), last=False), {"partial": True}
    )
    refused = (
        ("a chunk beyond the last", chunk(2, 2, digest, whole, last=False)),
        ("too many chunks", chunk(0, 129, digest, bytes(524_288), last=False)),
        ("the last one unsaid", chunk(0, 1, digest, whole, last=False)),
        ("a short chunk in the middle", chunk(0, 2, digest, whole, last=False)),
        ("metadata beyond the whole", chunk(0, 1, hashlib.sha256(beyond).digest(), beyond, last=True)),
        ("no place", f.edge.seal(meta=b"no place", kind=FrameKind.CHUNK).whole()),
    )
    sealed = f.edge.seal(meta=bytes(40), payload=b"x", kind=FrameKind.CHUNK)
    return [
        *(found, first, *(f.case(name, raw, "chunk") for name, raw in refused)),
        f.case("a chunk on the metadata subject", sealed.meta_only(), "kind", "m"),
        f.case("an event that says it is the last chunk", f.edge.seal(last=True).whole(), "flags"),
    ]


def broken_fields(f: Frames, raw: bytes) -> list[Case]:
    """Return copies of a frame in which one field or section is changed."""
    fields = (
        ("magic", 0, 0x4E, "magic"),
        ("version 2", 2, 2, "version"),
        ("reserved flag", 3, raw[3] | 0x20, "flags"),
        ("unsigned", 3, raw[3] & ~8, "unsigned"),
        ("suite 9", 4, 9, "suite"),
        ("the other suite", 4, 2, "suite"),
        ("kind 2", 5, 2, "kind"),
        ("a kind that is no event", 5, 12, "kind"),
        ("address tag", 8, raw[8] ^ 1, "route"),
        ("sender tag", 16, raw[16] ^ 1, "member"),
        ("incarnation", 24, raw[24] ^ 1, "sig"),
        ("number", 39, 9, "sig"),
        ("generation", 43, 1, "sig"),
        ("counter", 55, 2, "sig"),
        ("far epoch", 81, 7, "epoch"),
        ("reserved", 95, 1, "ext"),
        ("metadata section", 100, raw[100] ^ 1, "sig"),
        ("payload section", -70, raw[-70] ^ 1, "sig"),
        ("signature", -1, raw[-1] ^ 1, "sig"),
    )
    return [f.case(name, changed(raw, place, value), reason) for name, place, value, reason in fields]


def resigned(party: Party, raw: bytes) -> bytes:
    """Sign changed bytes with the key of the sender."""
    import hashlib

    (meta_len,) = struct.unpack_from(">I", raw, 64)
    header = raw[:96]
    meta = raw[96 : 96 + meta_len]
    payload = raw[96 + meta_len : -64]
    signed_data = signed_bytes(SECRET.digest, header, meta, hashlib.sha256(payload).digest())
    return header + meta + payload + party.keys.sign(SIG_DOMAIN, signed_data)


def control_cases() -> list[Case]:
    """Return control frames for one node, and control frames with the members' key."""
    mesh = Mesh()
    edge = mesh.edge
    hub = mesh.hub
    members = {str(epoch): key.hex() for epoch, _, key in mesh.tree.store.members()}
    box = edge.sealer.seal_box(
        FrameKind.QUERY, hub.identity, b"question", hlc=first_stamp(NOW_MS), policy_epoch=0, subject="q.hub"
    )
    beat = edge.sealer.seal_members(
        FrameKind.HEARTBEAT, b"beat", hlc=first_stamp(NOW_MS), policy_epoch=0, subject="h.edge"
    )
    common = {
        "sender_pub": edge.keys.node_pub.hex(),
        "sender": edge.identity.raw.hex(),
        "cluster": CLUSTER.hex(),
        "now_ms": NOW_MS,
    }
    wrap = hub.keys._wraps[0].raw.hex()
    boxed = common | {
        "wrap_secret": wrap,
        "recipient_tag": hub.keys.tag.hex(),
        "recipient": private_keys(hub),
    }
    told: Any = {"subject": "q.hub", **boxed}
    signed_data: Any = {"subject": "h.edge", "members": members, **common}
    return [
        case("a box", box, {"kind": 5, "body": b"question".hex()}, **told),
        case("a heartbeat", beat, {"kind": 12, "body": b"beat".hex()}, **signed_data),
        case("a box on another subject", box, "sig", **(told | {"subject": "q.other"})),
        case("a box for another node", changed(box, 8, 0, 0), "address", **told),
        case("a box altered", flip(box, 120), "sig", **told),
        case("a box cut", box[:-1], "short", **told),
        case("a box without its signature flag", changed(box, 3, 1), "flags", **told),
        case("a heartbeat on another subject", beat, "sig", **(signed_data | {"subject": "h.hub"})),
        case("a heartbeat altered", flip(beat, 98), "sig", **signed_data),
        case("a heartbeat with epochs below the first", changed(beat, 83, 1), "epoch", **signed_data),
    ]


def private_keys(party: Party) -> str:
    """Return the three secrets of a node, so that the tests can also run the real code."""
    keys = party.keys
    assert keys._sign is not None and keys._login is not None
    parts = (
        keys._sign.private_bytes_raw(),
        keys._wraps[0].raw,
        keys._login.private_bytes_raw(),
    )
    return b"".join(parts).hex()


class Chains:
    """Creates grants of an authority, a holder, and a third node."""

    def __init__(self) -> None:
        self.root, self.holder, self.below = (Ed25519PrivateKey.generate() for _ in range(3))
        self.context: Any = {
            "roots": [self.root.public_key().public_bytes_raw().hex()],
            "cluster": CLUSTER.hex(),
            "now_ms": NOW_MS,
        }
        everything = Action.META_READ | Action.PAYLOAD_OPEN | Action.DELEGATE
        self.limited = Capability(
            everything, "read.logical.edge.>", (Caveat(CaveatKind.EVENTS_PER_S, (100,)),)
        )
        self.tight = Capability(Action.META_READ, SECRET.text, (Caveat(CaveatKind.EVENTS_PER_S, (10,)),))
        self.first = self.link(self.root, self.holder)

    def link(
        self,
        signer: Ed25519PrivateKey,
        subject: Ed25519PrivateKey,
        parent: Grant | None = None,
        **changes: Any,
    ) -> Grant:
        """One more link."""
        fields: Any = {
            "cluster": CLUSTER,
            "capabilities": (self.limited,),
            "not_before_ms": NOW_MS - 1000,
            "not_after_ms": NOW_MS + 1000,
            "policy_epoch": 7,
            "depth_left": 3,
        }
        pub = subject.public_key().public_bytes_raw()
        return Grant.issue(KeySigner(signer), subject_pub=pub, parent=parent, **(fields | changes))

    def child(self, **changes: Any) -> bytes:
        """What the holder passes on."""
        fields: Any = {"depth_left": 2, "capabilities": (self.tight,)} | changes
        return self.link(self.holder, self.below, self.first, **fields).raw

    def case(self, name: str, raw: bytes, expect: Any) -> Case:
        """One case."""
        if isinstance(expect, Grant):
            caps = [{"actions": int(one.actions), "pattern": one.pattern} for one in expect.capabilities]
            expect = {"subject": expect.subject_pub.hex(), "links": len(expect.links), "capabilities": caps}
        return case(name, raw, expect, **self.context)


def grant_cases() -> list[Case]:
    """Return grants with one to four links, and grants that break each rule."""
    chains = Chains()
    return [*whole_chains(chains), *broken_links(chains), *broken_chains(chains)]


def whole_chains(t: Chains) -> list[Case]:
    """Return valid grants, and grants with too many or too few links."""
    second = t.link(t.holder, t.below, t.first, depth_left=2, capabilities=(t.tight,))
    four = t.link(t.holder, t.holder, t.first, depth_left=2)
    four = t.link(t.holder, t.holder, four, depth_left=1)
    four = t.link(t.holder, t.below, four, depth_left=0)
    late = t.link(t.root, t.holder, not_before_ms=0, not_after_ms=NOW_MS - 5000)
    return [
        t.case("one link", t.first.raw, t.first),
        t.case("two links", second.raw, second),
        t.case("four links", four.raw, four),
        t.case("within the skew", late.raw, late),
        t.case("five links", four.raw + t.first.raw, "depth"),
        t.case("nothing", b"", "short"),
        t.case("signature of the second link", flip(second.raw, -1), "sig"),
        t.case("4,097 bytes", t.first.raw + bytes(4097 - len(t.first.raw)), "size"),
    ]


def broken_links(t: Chains) -> list[Case]:
    """Return grants with a single invalid link."""
    raw = t.first.raw
    return [
        t.case("another root", t.link(t.holder, t.below).raw, "root"),
        t.case("another mesh", t.link(t.root, t.holder, cluster=b"d" * 16).raw, "cluster"),
        t.case("signature", flip(raw, -1), "sig"),
        t.case("flags", changed(raw, 3, 1), "format"),
        t.case("no actions", changed(raw, 156, 0, 0), "format"),
        t.case("unknown action", changed(raw, 156, raw[156] | 0x80), "format"),
        t.case("no capabilities", changed(raw, 155, 0), "size"),
        t.case("33 capabilities", changed(raw, 155, 33), "size"),
        t.case("length of capabilities", changed(raw, 5, raw[5] ^ 1), "ext"),
        t.case("pattern", changed(raw, 159, 0x2A), "pattern"),
        t.case("unknown caveat", changed(raw, raw.index(b"\x01\x04\0\0\0\x64"), 99), "ext"),
        t.case("expired", t.link(t.root, t.holder, not_after_ms=NOW_MS - 5001, not_before_ms=0).raw, "time"),
        t.case(
            "not yet",
            t.link(t.root, t.holder, not_before_ms=NOW_MS + 5001, not_after_ms=2 * NOW_MS).raw,
            "time",
        ),
        t.case("without end", t.link(t.root, t.holder, not_after_ms=2**63).raw, "time"),
        t.case("subject of small order", small_subject(raw, t.root), "key"),
    ]


def broken_chains(t: Chains) -> list[Case]:
    """Return grants whose second link allows more than the first."""
    wide = Capability(Action.META_READ, "read.logical.>", t.limited.caveats)
    more = Capability(Action.META_READ | Action.OWN, SECRET.text, t.limited.caveats)
    loose = Capability(Action.META_READ, SECRET.text, (Caveat(CaveatKind.EVENTS_PER_S, (101,)),))
    bare = Capability(Action.META_READ, SECRET.text)
    powerless = t.link(t.root, t.holder, capabilities=(replace(t.limited, actions=Action.META_READ),))
    return [
        t.case("wider pattern", t.child(capabilities=(wide,)), "attenuation"),
        t.case("more actions", t.child(capabilities=(more,)), "attenuation"),
        t.case("looser caveat", t.child(capabilities=(loose,)), "attenuation"),
        t.case("dropped caveat", t.child(capabilities=(bare,)), "attenuation"),
        t.case("longer than its parent", t.child(not_after_ms=NOW_MS + 1001), "time"),
        t.case("depth", t.child(depth_left=3), "depth"),
        t.case("no right to delegate", t.link(t.holder, t.below, powerless, depth_left=2).raw, "delegate"),
        t.case(
            "signed by another than its holder", t.link(t.below, t.below, t.first, depth_left=2).raw, "depth"
        ),
    ]


def small_subject(raw: bytes, root: Ed25519PrivateKey) -> bytes:
    """Return a correctly signed grant for a public key of small order."""
    body = raw[:54] + bytes([1]) + bytes(31) + raw[86:-64]
    return body + root.sign(b"MG1 grant\0" + body)


def identity_cases() -> list[Case]:
    """Return identities."""
    mesh = Mesh()
    context: Any = {
        "cluster": CLUSTER.hex(),
        "issuers": [mesh.authority.identity_pub.hex()],
        "now_ms": NOW_MS,
    }
    one = mesh.edge.identity
    raw = one.raw
    holds = {"node_pub": one.node_pub.hex(), "name": "edge", "roles": ["node"]}
    other = Mesh()
    return [
        case("an identity", raw, holds, **context),
        case("signature", flip(raw, -1), "sig", **context),
        case("name", flip(raw, 181), "sig", **context),
        case("magic", changed(raw, 0, 0x4A), "magic", **context),
        case("version", changed(raw, 2, 2), "version", **context),
        case("cut", raw[:-1], "short", **context),
        case("a byte too many", raw + b"x", "format", **context),
        case("another authority", other.edge.identity.raw, "root", **context),
        case("another mesh", flip(raw, 3), "cluster", **context),
        case("expired", raw, "time", **(context | {"now_ms": NOW_MS + LIFE_MS + 5001})),
        case(
            "signed by a clock that was ahead", raw, holds, **(context | {"now_ms": NOW_MS - LIFE_MS - 5001})
        ),
        case("a node key of small order", changed(raw, 35, 1, *bytes(31)), "key", **context),
        case("a wrapping key of small order", changed(raw, 67, *bytes(32)), "key", **context),
        case("a channel key of small order", changed(raw, 99, *bytes(32)), "key", **context),
        case("a login key that is not canonical", changed(raw, 131, *[255] * 31, 127), "key", **context),
    ]


def packet_cases() -> list[Case]:
    """Return key packets."""
    mesh = Mesh()
    hub = mesh.hub
    mesh.rotate(())
    raw = mesh.packet(hub)
    keys = [[one, "", [1], mesh.tree.key(one, (), (1,)).hex()] for one in ("d", "m")]
    context: Any = {
        "cluster": CLUSTER.hex(),
        "voters": {mesh.voter.keys.tag.hex(): mesh.voter.keys.node_pub.hex()},
        "voter": mesh.voter.identity.raw.hex(),
        "wrap_secret": hub.keys._wraps[0].raw.hex(),
        "recipient_tag": hub.keys.tag.hex(),
        "recipient": private_keys(hub),
        "recipient_identity": hub.identity.raw.hex(),
    }
    readdressed = raw[:8] + mesh.edge.keys.tag + raw[16:-64]
    readdressed += mesh.voter.keys.sign(b"MF1 keys", readdressed)
    return [
        case("the root's keys after a rotation", raw, {"members": [0], "keys": keys}, **context),
        case("signature", flip(raw, -1), "sig", **context),
        case("box", flip(raw, 60), "sig", **context),
        case("no voter", flip(raw, 0), "member", **context),
        case("for another node", readdressed, "unwrap", **context),
        case("sealed to another node", mesh.packet(mesh.meta), "unwrap", **context),
        case("cut", raw[:-1], "short", **context),
        case("a byte too many", raw + b"x", "format", **context),
    ]


def policy_cases() -> list[Case]:
    """Return policy records of three voters."""
    mesh = Mesh()
    voters = [Party(mesh, f"voter-{number}") for number in range(3)]
    named = voters_hash(one.identity for one in voters)
    epochs = Epochs((KeyRotation(SECRET.tokens[:4], 2, NOW_MS, 5, above=(1, 0, 0, 0)),))
    record = PolicyRecord(
        CLUSTER,
        named,
        9,
        5,
        frozenset({b"r" * 32, b"s" * 32}),
        epochs,
        ((b"t" * 8, b"i" * 8),),
        secrecy=(SecrecyRule("group", "read.logical.edge.>"), SecrecyRule("none", ">", 3)),
        gateways=frozenset({b"g" * 32, b"h" * 32}),
    )

    def signed(*signers: Party, of: PolicyRecord = record) -> bytes:
        return replace(of, signatures=tuple(of.sign(one.keys) for one in signers)).encode()

    context: Any = {
        "cluster": CLUSTER.hex(),
        "voters": {one.keys.tag.hex(): one.keys.node_pub.hex() for one in voters},
        "voter_identities": [one.identity.raw.hex() for one in voters],
    }
    raw = signed(*voters[:2])
    holds = {
        "policy_epoch": 5,
        "log_index": 9,
        "revoked": [(b"r" * 32).hex(), (b"s" * 32).hex()],
        "raises": [[".".join(SECRET.tokens[:4]), [1, 0, 0, 0, 2], NOW_MS, 5]],
        "gateways": [(b"g" * 32).hex(), (b"h" * 32).hex()],
    }
    body = raw[100 : -1 - 2 * 72].replace(b"g" * 32, b"i" * 32)
    unsorted = raw[:64] + hashlib.sha256(body).digest() + raw[96:100] + body + raw[-1 - 2 * 72 :]
    return [
        case("signed by two of three", raw, holds, **context),
        case("gateway files that are not sorted", unsorted, "format", **context),
        case("signed by one of three", signed(voters[0]), "sig", **context),
        case("signed twice by one", signed(voters[0], voters[0]), "sig", **context),
        case("signed by a stranger", signed(voters[0], mesh.edge), "member", **context),
        case(
            "another set of voters",
            signed(*voters[:2], of=replace(record, voters=bytes(32))),
            "member",
            **context,
        ),
        case(
            "another mesh", signed(*voters[:2], of=replace(record, cluster=b"d" * 16)), "cluster", **context
        ),
        case("signature", flip(raw, -1), "sig", **context),
        case("body", flip(raw, 110), "format", **context),
        case("epoch", flip(raw, 63), "sig", **context),
        case("suite", changed(raw, 3, 9), "suite", **context),
        case("magic", changed(raw, 0, 0), "magic", **context),
        case("cut", raw[:-1], "short", **context),
        case("a byte too many", raw + b"x", "format", **context),
    ]


def voter_list_cases() -> list[Case]:
    """VL1."""
    lists = VoterLists()
    (first, second, _) = lists.previous
    proposal = lists.proposal
    raw = lists.signed(first, second)
    head = len(proposal.head())
    holds = {"number": 7, "voters": [one.node_pub.hex() for one in proposal.identities], "in_force": True}
    rows: list[tuple[str, bytes, Any]] = [
        ("signed by a majority", raw, holds),
        ("a proposal", lists.signed(), holds | {"in_force": False}),
        ("one voter signs twice", lists.signed(first, first), holds | {"in_force": False}),
        ("a rebuild", lists.rebuilt.encode(), holds | {"number": 8, "voters": [first.keys.node_pub.hex()]}),
        ("magic", flip(raw, 0), "magic"),
        ("version", changed(raw, 2, 2), "version"),
        ("another mesh", flip(raw, 3), "cluster"),
        ("another number", flip(raw, 26), "sig"),
        ("nine previous voters", changed(raw, 35, 9), "limit"),
        ("signature of the root", flip(raw, head), "sig"),
        ("signature of a voter", flip(raw, -10), "sig"),
        ("signed by a member", lists.signed(first, lists.mesh.edge), "member"),
        ("no voters", replace(proposal, voters=()).encode(), "format"),
        ("a voter twice", replace(proposal, voters=proposal.voters[:1] * 2).encode(), "format"),
        ("cut", raw[:-1], "short"),
    ]
    return [case(*row, cluster=CLUSTER.hex(), root=lists.trust.identity_root.hex()) for row in rows]


def start_cases() -> list[Case]:
    """Return start records."""
    mesh = Mesh()
    record = StartRecord.issue(mesh.edge.keys, CLUSTER, b"life-two", b"life-one", first_stamp(NOW_MS))
    raw = record.raw
    holds = {
        "node_pub": record.node_pub.hex(),
        "incarnation": b"life-two".hex(),
        "predecessor": b"life-one".hex(),
        "hlc": NOW_MS << 16,
    }
    itself = StartRecord.issue(mesh.edge.keys, CLUSTER, b"life-one", b"life-one", Stamp(1)).raw
    return [
        case("a start", raw, holds, cluster=CLUSTER.hex()),
        case("a life after itself", itself, "incarnation", cluster=CLUSTER.hex()),
        case("signature", flip(raw, -1), "sig", cluster=CLUSTER.hex()),
        case("hlc", flip(raw, 74), "sig", cluster=CLUSTER.hex()),
        case("another mesh", raw, "cluster", cluster=(b"d" * 16).hex()),
        case("cut", raw[:-1], "short", cluster=CLUSTER.hex()),
        case("a byte too many", raw + b"x", "format", cluster=CLUSTER.hex()),
        case("magic", changed(raw, 1, 0), "magic", cluster=CLUSTER.hex()),
        case("version", changed(raw, 2, 0), "version", cluster=CLUSTER.hex()),
    ]


def wrap_cases() -> list[Case]:
    """Return records of wrapping keys."""
    mesh = Mesh()
    raw = WrapRecord.issue(mesh.edge.keys, CLUSTER, 3).raw
    context: Any = {"cluster": CLUSTER.hex(), "node_pub": mesh.edge.keys.node_pub.hex()}
    keys = mesh.edge.keys
    holds = {"wrap_pub": keys.wrap_pub.hex(), "channel_pub": keys.channel_pub.hex(), "counter": 3}

    def small(place: int) -> bytes:
        body = changed(raw[:-64], place, *bytes(32))
        return body + keys.sign(b"ID1 wrap", body)

    other = WrapRecord.issue(mesh.hub.keys, CLUSTER, 3).raw
    return [
        case("a wrapping key", raw, holds, **context),
        case("of another node", other, "member", **context),
        case("another mesh", flip(raw, 3), "cluster", **context),
        case("counter", flip(raw, 118), "sig", **context),
        case("a wrapping key of small order", small(51), "key", **context),
        case("a channel key of small order", small(83), "key", **context),
        case("cut", raw[:-1], "short", **context),
        case("a byte too many", raw + b"x", "format", **context),
    ]


def enrolment_cases() -> list[Case]:
    """Return join requests."""
    mesh = Mesh()
    enrol = EnrolKey.generate()
    secret = b"s" * 32
    token = JoinToken(
        "mesh",
        CLUSTER,
        b"a" * 32,
        enrol.join_pub,
        secret,
        "edge",
        ("node",),
        NOW_MS,
        "nats://x",
    )
    keys = mesh.edge.keys
    raw = JoinAttempt(new_body(keys, token), token).request
    context: Any = {
        "cluster": CLUSTER.hex(),
        "authority": token.authority.hex(),
        "secret": secret.hex(),
        "join_pub": token.join_pub.hex(),
        "enrol_key": enrol.raw.hex(),
        "names": ["mesh", "edge", "node"],
        "expires_ms": NOW_MS,
    }
    holds = {
        "node_pub": keys.node_pub.hex(),
        "wrap_pub": keys.wrap_pub.hex(),
        "channel_pub": keys.channel_pub.hex(),
        "login_pub": keys.login_pub.hex(),
    }
    stranger = new_body(mesh.hub.keys, token)
    forged = JoinAttempt(stranger[:32] + keys.wrap_pub + stranger[64:], token).request
    from msgspec.structs import replace as altered

    guess = JoinAttempt(new_body(keys, token), altered(token, name="hub")).request
    return [
        case("a join request", raw, holds, **context),
        case("payload", flip(raw, 60), "tag", **context),
        case("cut", raw[:-1], "tag", **context),
        case("another name in the token", guess, "altered", **context),
        case("keys signed by another", forged, "sig", **context),
    ]


def channel_cases() -> list[Case]:
    """Return requests, answers and resets of secure channels.

    `before` are the requests that were accepted earlier.
    """
    mesh = Mesh()
    kind = FrameKind.WRITE
    body = {"body": b"the body".hex()}
    aes = mesh.channel(1)
    chacha = mesh.channel(2)
    initiator, responder = channel_sides(aes)
    first, second, *_, last = (initiator.seal_request(kind, b"the body", "w", 5) for _ in range(1025))
    answer = responder.seal_response(b"the body", first)
    reset = ChannelTable(0).reset(mesh.hub.keys, first, 70)
    asks: Case = aes | {"message": "request", "kind": kind, "subject": "w", "now_ms": 60_005, "before": []}
    answers: Case = aes | {"message": "answer", "request": first.hex()}
    resets = answers | {"message": "reset"}
    return [
        case("a request", first, body, **asks),
        case(
            "suite 2", channel_sides(chacha)[0].seal_request(kind, b"the body", "w", 5), body, **asks | chacha
        ),
        case("at the end of the window", second, body, **asks | {"before": [last.hex()]}),
        case("below the window", first, "replay", **asks | {"before": [last.hex()]}),
        case("twice", first, "replay", **asks | {"before": [first.hex(), second.hex()]}),
        case("held back", first, "age", **asks | {"now_ms": 60_006}),
        case("another subject", first, "tag", **asks | {"subject": "x"}),
        case("another kind", first, "kind", **asks | {"kind": FrameKind.QUERY}),
        case("cut in the header", first[:47], "short", **asks),
        case("with the key for answers", responder.seal_request(kind, b"", "w", 5), "tag", **asks),
        *(
            case(f"another {field} of the {side}", first, "tag", **asks | {side: aes[side] | {field: value}})
            for side in ("asker", "answerer")
            for field, value in (("incarnation", "00" * 8), ("node_pub", mesh.meta.keys.node_pub.hex()))
        ),
        case("an answer", answer, body, **answers),
        case("the answer to another request", answer, "tag", **answers | {"request": second.hex()}),
        case("a cut answer", answer[:9], "tag", **answers),
        case("a reset", reset, {"unused_ms": 70}, **resets),
        case("the reset of another request", reset, "sig", **resets | {"request": second.hex()}),
        case("a reset by another node", ChannelTable(0).reset(mesh.meta.keys, first, 70), "sig", **resets),
    ]


def derived_key_cases() -> list[Case]:
    """Return secrets, and the keys that are derived from them."""
    names = {"link": "plants", "token_id": (b"t" * 16).hex()}
    return [
        case(name, raw, derived_keys(raw, "plants", b"t" * 16), **names)
        for name, raw in (("zeros", bytes(32)), ("rising bytes", bytes(range(32))))
    ]


MAKERS = {
    "derived-keys": derived_key_cases,
    "channels": channel_cases,
    "frames": frame_cases,
    "control": control_cases,
    "grants": grant_cases,
    "identities": identity_cases,
    "key-packets": packet_cases,
    "policy": policy_cases,
    "voter-lists": voter_list_cases,
    "starts": start_cases,
    "wraps": wrap_cases,
    "enrolment": enrolment_cases,
}


def main(folder: Path, makers: Mapping[str, Callable[[], list[Case]]]) -> None:
    """Write the files that the arguments name, or all."""
    folder.mkdir(exist_ok=True)
    for name in sys.argv[1:] or makers:
        cases = makers[name]()
        lines = ",\n".join(json.dumps(one, sort_keys=False) for one in cases)
        (folder / f"{name}.json").write_text(f'{{"format": "{name}", "cases": [\n{lines}\n]}}\n')
        sys.stdout.write(f"{name}: {len(cases)} cases\n")


if __name__ == "__main__":
    main(FOLDER, MAKERS)
