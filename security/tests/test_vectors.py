"""The code and the second decoder read the test vectors,
and both find the expected content or the expected refusal.
"""

import json
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from meshfold.core import Address
from meshfold.core.errors import FrameRejected, KeyMissing
from meshfold.core.ports import Decision, Reason
from meshfold.security import Grant
from meshfold_security import (
    Identity,
    Keyring,
    KeyRotation,
    NodeKeys,
    Opener,
    PolicyRecord,
    StartRecord,
    WrapRecord,
)
from meshfold_security.channel_table import open_reset
from meshfold_security.derived_keys import EnrolKey, WrapSecret
from meshfold_security.epochs import DEPTH, Epochs
from meshfold_security.issuer import Trust
from meshfold_security.join import JoinToken, open_request
from meshfold_security.voter_list import VoterList
from security.tests.parties import CLUSTER, NOW_MS, StillClock, channel_sides, derived_keys
from security.tests.second_decoder import DECODERS, Refused

FOLDER = Path(__file__).resolve().parent.parent / "vectors"
CASES = [
    pytest.param(path.stem, case, id=f"{path.stem}: {case['name']}")
    for path in sorted(FOLDER.glob("*.json"))
    for case in json.loads(path.read_text())["cases"]
]
ALL: list[Any] = [param.values for param in CASES]
#: Bits changed at random in every input that holds.
CHANGES = 60


class Everyone:
    """Allows everything, because the test vectors are about bytes, not about grants."""

    def decide(self, principal: bytes, action: object, address: Address) -> Decision:
        """Yes."""
        return Decision(Reason.ALLOWED, "")


def keys_of(text: str) -> NodeKeys:
    """Return the keys of a case."""
    raw = bytes.fromhex(text)
    return NodeKeys(
        Ed25519PrivateKey.from_private_bytes(raw[:32]),
        WrapSecret(raw[32:64]),
        Ed25519PrivateKey.from_private_bytes(raw[64:]),
    )


def opener_of(case: dict[str, Any], keyring: Keyring, keys: NodeKeys) -> Opener:
    """Return an opener that knows the sender of a case."""
    sender = Identity.parse(bytes.fromhex(case["sender"]))
    clock = StillClock()
    clock.ms = case["now_ms"]
    return Opener(
        keyring=keyring,
        keys=keys,
        cluster=CLUSTER,
        directory={sender.tag: sender}.get,
        access=Everyone(),
        clock=clock,
    )


def our_frame(case: dict[str, Any]) -> dict[str, Any]:
    """An event frame."""
    keys = NodeKeys.generate()
    keyring = Keyring(keys, Identity.parse(bytes.fromhex(case["sender"])))
    address = Address.parse(case["address"])
    epochs = Epochs()
    for vector in case["epochs"][1:]:
        depth = max(place for place in range(DEPTH + 1) if vector[place])
        one = KeyRotation(address.tokens[:depth], vector[depth], NOW_MS, 0, above=tuple(vector[:depth]))
        epochs = epochs.with_rotations([one], NOW_MS)
    keyring._epochs = epochs
    keyring.suite = case["suite"]
    for held in case["keys"]:
        keyring._slots[held["class"], tuple(held["path"]), tuple(held["epochs"])] = bytes.fromhex(held["key"])
    opened = opener_of(case, keyring, keys).open_events(case["form"], address, bytes.fromhex(case["input"]))
    if opened.partial:
        return {"partial": True}
    return {
        "meta": opened.meta.hex(),
        "payload": opened.payload.hex() if opened.payload is not None else None,
        "first_seq": opened.header.first_seq,
        "n_events": opened.header.n_events,
    }


def our_control(case: dict[str, Any]) -> dict[str, Any]:
    """A box or a members' frame."""
    keys = keys_of(case["recipient"]) if "recipient" in case else NodeKeys.generate()
    keyring = Keyring(keys, Identity.parse(bytes.fromhex(case["sender"])))
    keyring._members = [(int(epoch), 0, bytes.fromhex(key)) for epoch, key in case.get("members", {}).items()]
    opener = opener_of(case, keyring, keys)
    opened = (opener.open_box if "recipient" in case else opener.open_members)(
        bytes.fromhex(case["input"]), case["subject"]
    )
    return {"kind": int(opened.header.kind), "body": opened.body.hex()}


def our_grant(case: dict[str, Any]) -> dict[str, Any]:
    """A chain."""
    grant = Grant.parse(bytes.fromhex(case["input"]))
    roots = frozenset(bytes.fromhex(root) for root in case["roots"])
    grant.verify(cluster=bytes.fromhex(case["cluster"]), roots=roots, now_ms=case["now_ms"])
    caps = [{"actions": int(one.actions), "pattern": one.pattern} for one in grant.capabilities]
    return {"subject": grant.subject_pub.hex(), "links": len(grant.links), "capabilities": caps}


def our_identity(case: dict[str, Any]) -> dict[str, Any]:
    """ID1."""
    one = Identity.parse(bytes.fromhex(case["input"]))
    issuers = frozenset(bytes.fromhex(issuer) for issuer in case["issuers"])
    one.verify(cluster=bytes.fromhex(case["cluster"]), issuers=issuers, now_ms=case["now_ms"])
    return {"node_pub": one.node_pub.hex(), "name": one.name, "roles": list(one.roles)}


def our_packet(case: dict[str, Any]) -> dict[str, Any]:
    """A key packet."""
    voter = Identity.parse(bytes.fromhex(case["voter"]))
    keyring = Keyring(keys_of(case["recipient"]), Identity.parse(bytes.fromhex(case["recipient_identity"])))
    keyring.install(bytes.fromhex(case["input"]), {voter.tag: voter})
    keys = [
        [one, ".".join(path), list(vector), keyring._slots[one, path, vector].hex()]
        for one, path, vector in keyring.held()
    ]
    return {"members": [epoch for epoch, _, _ in keyring._members], "keys": keys}


def our_policy(case: dict[str, Any]) -> dict[str, Any]:
    """PR1."""
    record = PolicyRecord.parse(bytes.fromhex(case["input"]))
    voters = [Identity.parse(bytes.fromhex(raw)) for raw in case["voter_identities"]]
    record.verify(bytes.fromhex(case["cluster"]), {one.tag: one for one in voters})
    assert record.encode().hex() == case["input"]
    return {
        "policy_epoch": record.policy_epoch,
        "log_index": record.log_index,
        "revoked": sorted(item.hex() for item in record.revoked),
        "raises": [
            [".".join(rotation.path), list(rotation.vector), rotation.activate_ms, rotation.policy_epoch]
            for rotation in record.epochs.rotations
        ],
        "gateways": sorted(digest.hex() for digest in record.gateways),
    }


def our_voter_list(case: dict[str, Any]) -> dict[str, Any]:
    """VL1."""
    found = VoterList.parse(bytes.fromhex(case["input"]))
    found.verify(Trust(bytes.fromhex(case["cluster"]), bytes.fromhex(case["root"]), b"", ()))
    voters = [one.node_pub.hex() for one in found.identities]
    return {"number": found.number, "voters": voters, "in_force": found.has_majority}


def our_start(case: dict[str, Any]) -> dict[str, Any]:
    """SR1."""
    one = StartRecord.parse(bytes.fromhex(case["input"]), cluster=bytes.fromhex(case["cluster"]))
    return {
        "node_pub": one.node_pub.hex(),
        "incarnation": one.incarnation.hex(),
        "predecessor": one.predecessor.hex(),
        "hlc": one.hlc,
    }


def our_wrap(case: dict[str, Any]) -> dict[str, Any]:
    """WR1."""
    cluster = bytes.fromhex(case["cluster"])
    node_pub = bytes.fromhex(case["node_pub"])
    one = WrapRecord.parse(bytes.fromhex(case["input"]), cluster=cluster, node_pub=node_pub)
    return {"wrap_pub": one.wrap_pub.hex(), "channel_pub": one.channel_pub.hex(), "counter": one.counter}


def our_enrolment(case: dict[str, Any]) -> dict[str, Any]:
    """A join request."""
    mesh, name, *roles = case["names"]
    cluster, authority, join_pub, secret = (
        bytes.fromhex(case[key]) for key in ("cluster", "authority", "join_pub", "secret")
    )
    token = JoinToken(mesh, cluster, authority, join_pub, secret, name, tuple(roles), NOW_MS, "nats://x")
    data = bytes.fromhex(case["input"])
    if data[:16] != token.id:
        raise FrameRejected("member", "no such token")
    found = open_request(data, token, EnrolKey(bytes.fromhex(case["enrol_key"])).join_private)
    if found.is_altered:
        raise Refused("altered")
    return {
        "node_pub": found.node_pub.hex(),
        "wrap_pub": found.wrap_pub.hex(),
        "channel_pub": found.channel_pub.hex(),
        "login_pub": found.login_pub.hex(),
    }


def our_channel(case: dict[str, Any]) -> dict[str, Any]:
    """Open a request, an answer or a reset."""
    data = bytes.fromhex(case["input"])
    request = bytes.fromhex(case.get("request", ""))
    if case["message"] == "reset":
        return {"unused_ms": open_reset(data, request, bytes.fromhex(case["answerer"]["node_pub"]))}
    initiator, responder = channel_sides(case)
    if case["message"] == "answer":
        return {"body": initiator.open_response(data, request).hex()}
    if len(data) >= 48 and data[24:40] != responder.id:
        raise FrameRejected("tag", "a request on an unknown channel")
    requests = (*map(bytes.fromhex, case["before"]), data)
    bodies = [
        responder.open_request(case["kind"], sealed_request, case["subject"], case["now_ms"])
        for sealed_request in requests
    ]
    return {"body": bodies[-1].hex()}


def our_derived_keys(case: dict[str, Any]) -> dict[str, Any]:
    """The keys of a secret."""
    return derived_keys(bytes.fromhex(case["input"]), case["link"], bytes.fromhex(case["token_id"]))


OURS: dict[str, Callable[[dict[str, Any]], dict[str, Any]]] = {
    "derived-keys": our_derived_keys,
    "channels": our_channel,
    "frames": our_frame,
    "control": our_control,
    "grants": our_grant,
    "identities": our_identity,
    "key-packets": our_packet,
    "policy": our_policy,
    "voter-lists": our_voter_list,
    "starts": our_start,
    "wraps": our_wrap,
    "enrolment": our_enrolment,
}


def outcome(decode: Callable[[dict[str, Any]], dict[str, Any]], case: dict[str, Any]) -> dict[str, Any]:
    """Return the result of a decoder in the form of the field `expect`."""
    try:
        return {"holds": decode(case)}
    except (FrameRejected, Refused) as error:
        return {"refused": error.reason if isinstance(error, FrameRejected) else str(error)}
    except KeyMissing:
        return {"refused": "epoch"}


@pytest.mark.parametrize(("form", "case"), CASES)
def test_our_code_says_what_the_vector_expects(form: str, case: dict[str, Any]) -> None:
    assert outcome(OURS[form], case) == case["expect"]


@pytest.mark.parametrize(("form", "case"), CASES)
def test_the_second_decoder_says_what_the_vector_expects(form: str, case: dict[str, Any]) -> None:
    found = outcome(DECODERS[form], case)
    assert json.loads(json.dumps(found)) == case["expect"]


@pytest.mark.slow
@pytest.mark.parametrize("form", sorted(DECODERS.keys() - {"derived-keys"}))
def test_both_decoders_refuse_the_same_changes(form: str) -> None:
    seed = random.randrange(2**32)
    rng = random.Random(seed)
    inputs = [case for stem, case in ALL if stem == form and "holds" in case["expect"]]
    assert inputs
    for case in inputs:
        raw = bytes.fromhex(case["input"])
        for _ in range(CHANGES):
            place = rng.randrange(len(raw))
            bit = 1 << rng.randrange(8)
            altered = case | {"input": (raw[:place] + bytes([raw[place] ^ bit]) + raw[place + 1 :]).hex()}
            ours = outcome(OURS[form], altered)
            theirs = outcome(DECODERS[form], altered)
            where = f"{case['name']}, bit {bit} of byte {place}, seed {seed}: {ours} and {theirs}"
            assert "refused" in ours, where
            assert "refused" in theirs, where


def test_no_two_protocols_share_a_key() -> None:
    raw = bytes(range(32))
    public = X25519PrivateKey.from_private_bytes(raw).public_key().public_bytes_raw()
    keys = [raw.hex(), public.hex(), *derived_keys(raw, "a", b"a").values()]
    assert len(set(keys)) == len(keys)


def test_there_are_enough_of_each() -> None:
    assert sorted(DECODERS) == sorted(path.stem for path in FOLDER.glob("*.json"))
    assert len(CASES) >= 120
