"""Sealing, opening, deciding: what the package `security` costs, each beside what it is made of.

No network and no disk. Sender and reader are two parties in this process,
so the whole path counts both sides' work.
"""

import os
from dataclasses import dataclass
from functools import cache, partial
from time import perf_counter, time_ns
from typing import Any, Final

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from benchmarks.edge import record
from benchmarks.reference import Case
from meshfold.core import Action, Graph, Schema, SystemClock, route
from meshfold.security import Capability, Grant
from meshfold_core.model.route import Secrecy
from meshfold_mesh.live.outgoing import FRAME_BYTES_MAX, FRAME_EVENTS_MAX
from meshfold_security import (
    Authority,
    EventFrame,
    GrantStore,
    Identity,
    Keyring,
    KeyTree,
    NodeKeys,
    Opener,
    Sealer,
)
from meshfold_security.stamps import Stamp, first_stamp

__all__ = ("SEAL_CASES",)

CLUSTER: Final = b"bench-cluster-id"
SECTION_BYTES: Final = 64 * 1024
HOUR_MS: Final = 3_600_000
GRANTEES: Final = 1_000
READING: Final = Action.META_READ | Action.PAYLOAD_OPEN
RECORDS = route("edge", "bench", "record", schema=Schema.bytes("telemetry JSON"), compress=True)


@dataclass
class World:
    """An authority, a voter's tree, a sender and a reader."""

    authority: Authority
    tree: KeyTree
    voter: NodeKeys
    voter_identity: Identity
    book: GrantStore
    sender: NodeKeys
    sealer: Sealer
    opener: Opener
    reader: Identity


def _identity(authority: Authority, keys: NodeKeys, name: str) -> Identity:
    now_ms = time_ns() // 1_000_000
    return authority.issue_identity(
        node_pub=keys.node_pub,
        wrap_pub=keys.wrap_pub,
        channel_pub=keys.channel_pub,
        login_pub=keys.login_pub,
        name=name,
        roles=("node",),
        not_before_ms=now_ms - HOUR_MS,
        not_after_ms=now_ms + 24 * HOUR_MS,
    )


def _grant(authority: Authority, keys: NodeKeys, actions: Action, pattern: str) -> Grant:
    until_ms = time_ns() // 1_000_000 + 24 * HOUR_MS
    capabilities = (Capability(actions, pattern),)
    return authority.issue_grant(keys.node_pub, capabilities, not_after_ms=until_ms, depth_left=2)


@cache
def world() -> World:
    """Made once in a run."""
    authority = Authority.generate(CLUSTER)
    tree = KeyTree.generate(CLUSTER)
    voter = NodeKeys.generate()
    clock = SystemClock()
    identities: dict[bytes, Identity] = {}
    book = GrantStore(CLUSTER, frozenset({authority.grant_pub}), clock=clock, directory=identities.get)
    voter_identity = _identity(authority, voter, "voter")
    rings: list[Keyring] = []
    parties: list[NodeKeys] = []
    for name, actions in (("edge", Action.OWN), ("hub", READING)):
        keys = NodeKeys.generate()
        identity = _identity(authority, keys, name)
        identities[identity.tag] = identity
        grant = _grant(authority, keys, actions, ">")
        book.add(grant, time_ns() // 1_000_000)
        ring = Keyring(keys, identity)
        packet = tree.packet(voter, voter_identity, identity, [grant], hlc=_stamp())
        ring.install(packet, {voter_identity.tag: voter_identity})
        rings.append(ring)
        parties.append(keys)
    sealer = Sealer(parties[0], CLUSTER, os.urandom(8), rings[0])
    opener = Opener(
        keyring=rings[1], keys=parties[1], cluster=CLUSTER, directory=identities.get, access=book, clock=clock
    )
    reader = identities[parties[1].tag]
    return World(authority, tree, voter, voter_identity, book, parties[0], sealer, opener, reader)


def _stamp() -> Stamp:
    return first_stamp(time_ns() // 1_000_000)


def _frame(
    payload: bytes, seq: int, secrecy: Secrecy, count: int = 1, meta: bytes = b"", *, compress: bool = False
) -> EventFrame:
    return world().sealer.events(
        RECORDS.addr,
        schema_id=RECORDS.schema.id,
        first_seq=seq,
        count=count,
        meta=meta,
        compress=compress,
        payload=payload,
        hlc=_stamp(),
        policy_epoch=0,
        secrecy=secrecy,
    )


def _rate(items: int, step: Any) -> float:
    step(1)
    begin = perf_counter()
    for number in range(items):
        step(number + 2)
    return items / (perf_counter() - begin)


def bare_aes(items: int) -> float:
    """AES-256-GCM of 64 KiB as the library gives it, with 200 bytes of associated data."""
    cipher = AESGCM(os.urandom(32))
    data = os.urandom(SECTION_BYTES)
    bound = os.urandom(200)
    nonces = [number.to_bytes(12, "big") for number in range(items + 2)]
    return _rate(items, lambda number: cipher.encrypt(nonces[number - 1], data, bound))


def seal_section(items: int) -> float:
    """A 64 KiB payload section with header, counter nonce and bound data, and an empty metadata section."""
    data = os.urandom(SECTION_BYTES)
    seal = world().sealer.events
    stamp = _stamp()
    address = RECORDS.addr
    schema_id = RECORDS.schema.id
    return _rate(
        items,
        lambda number: seal(
            address,
            schema_id=schema_id,
            first_seq=number,
            count=1,
            meta=b"",
            payload=data,
            hlc=stamp,
            policy_epoch=0,
            secrecy="group",
        ),
    )


def seal_signed(items: int) -> float:
    """The same, hashed and signed: one frame on the wire."""
    data = os.urandom(SECTION_BYTES)
    return _rate(items, lambda number: _frame(data, number, "sealed"))


def open_signed(items: int) -> float:
    """Every check of a frame, and both sections opened."""
    data = os.urandom(SECTION_BYTES)
    frames = [_frame(data, number + 1, "sealed").whole() for number in range(items + 1)]
    opener = world().opener
    return _rate(items, lambda number: opener.open_events("d", RECORDS.addr, frames[number - 1]))


def whole_path(secrecy: Secrecy, items: int) -> float:
    """Carry records from one graph to another: encode, compress, seal, open, decompress and decode."""
    edge = Graph(name="edge")
    hub = Graph(name="hub")
    opener = world().opener
    tap = edge.links.tap(RECORDS, capacity=2 * FRAME_EVENTS_MAX)
    inlet = hub.links.inlet(RECORDS, name="bridge")
    slices = [
        [record(number) for number in range(start, min(start + FRAME_EVENTS_MAX, items))]
        for start in range(0, items, FRAME_EVENTS_MAX)
    ]
    begin = perf_counter()
    for values in slices:
        edge.publish_many(RECORDS, values)
        while (batch := tap.drain(FRAME_EVENTS_MAX, FRAME_BYTES_MAX)) is not None:
            frame = _frame(batch.payload, batch.first_seq, secrecy, batch.count, batch.meta, compress=True)
            got = opener.open_events("d", RECORDS.addr, frame.whole(), allow_plain=secrecy == "none")
            inlet.push(got.meta, got.payload, producer=got.sender.tag, incarnation=got.header.incarnation)
    rate = items / (perf_counter() - begin)
    assert sum(producer.counters.delivered for producer in inlet.producers()) >= items
    return rate


def decide(items: int) -> float:
    """A grant decision that was made before."""
    book = world().book
    tag = world().sender.tag
    address = RECORDS.addr
    return _rate(items, lambda number: book.decide(tag, Action.OWN, address))


def verify_chain(items: int) -> float:
    """A chain of three links, from the root to the leaf."""
    holder, middle, leaf = (NodeKeys.generate() for _ in range(3))
    now_ms = time_ns() // 1_000_000
    chain = _grant(world().authority, holder, READING | Action.DELEGATE, ">")
    caps = (Capability(READING | Action.DELEGATE, "read.>"),)
    chain = chain.attenuate(holder, middle.node_pub, caps, not_after_ms=now_ms + HOUR_MS)
    last = (Capability(Action.META_READ, RECORDS.address),)
    chain = chain.attenuate(middle, leaf.node_pub, last, not_after_ms=now_ms + HOUR_MS)
    roots = frozenset({world().authority.grant_pub})
    return _rate(
        items, lambda number: Grant.parse(chain.raw).verify(cluster=CLUSTER, roots=roots, now_ms=now_ms)
    )


def rekey(items: int) -> float:
    """Key packets after a rotation of the root, for grantees of `>`: one wrap and one signature each."""
    w = world()
    grant = _grant(w.authority, w.sender, READING, ">")
    return _rate(
        items, lambda number: w.tree.packet(w.voter, w.voter_identity, w.reader, [grant], hlc=_stamp())
    )


SEAL_CASES = (
    Case(
        "seal 64 KiB: header, nonce, bound data",
        "frames/s",
        4_000,
        seal_section,
        {"bare AES-256-GCM": bare_aes},
    ),
    Case("seal and sign 64 KiB", "frames/s", 2_000, seal_signed, {"bare AES-256-GCM": bare_aes}),
    Case("verify and open 64 KiB", "frames/s", 1_000, open_signed, {"bare AES-256-GCM": bare_aes}),
    Case(
        "whole path sealed, 186-byte records",
        "records/s",
        400_000,
        partial(whole_path, "sealed"),
        {"not sealed": partial(whole_path, "none")},
    ),
    Case("grant decision from cache", "decisions/s", 500_000, decide),
    Case("chain of three links verified", "chains/s", 500, verify_chain),
    Case("key packets for grantees", "packets/s", GRANTEES, rekey),
)
