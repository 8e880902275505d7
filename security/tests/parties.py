"""A mesh without a network for tests: an authority, a voter, and nodes with grants.

The test controls the clock.
"""

import os
from typing import Any
from unittest import mock

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshfold.core import Address
from meshfold.security import Capability, Grant
from meshfold_core.model.registry import Action
from meshfold_security import (
    Authority,
    Epochs,
    EventFrame,
    GrantStore,
    Identity,
    Keyring,
    KeyRotation,
    KeyTree,
    NodeKeys,
    Opener,
    Sealer,
    channel,
)
from meshfold_security.channel_handshake import ChannelOffer, accept_channel
from meshfold_security.derived_keys import EnrolKey, WrapSecret
from meshfold_security.stamps import first_stamp

__all__ = ("CLUSTER", "LIFE_MS", "NOW_MS", "OTHER", "SECRET", "Mesh", "Party", "StillClock", "channel_sides")

NOW_MS = 1_800_000_000_000
#: Identities and grants hold from so long before NOW_MS until so long after it.
LIFE_MS = 3_600_000
CLUSTER = b"c" * 16
SECRET = Address.of("edge", "vault", "secret")
OTHER = Address.of("edge", "vault", "other")


class StillClock:
    """A clock that only a test moves."""

    def __init__(self) -> None:
        self.ms = NOW_MS

    def now(self) -> tuple[int, int]:
        """Return the wall clock and the monotonic clock."""
        return self.ms * 1_000_000, (self.ms - NOW_MS) * 1_000_000


class Party:
    """A node with its grants."""

    def __init__(self, mesh: Mesh, name: str, *capabilities: Capability) -> None:
        self.mesh = mesh
        self.keys = NodeKeys.generate()
        self.identity = mesh.authority.issue_identity(
            node_pub=self.keys.node_pub,
            wrap_pub=self.keys.wrap_pub,
            channel_pub=self.keys.channel_pub,
            login_pub=self.keys.login_pub,
            name=name,
            roles=("node",),
            not_before_ms=NOW_MS - LIFE_MS,
            not_after_ms=NOW_MS + LIFE_MS,
        )
        mesh.identities[self.identity.tag] = self.identity
        self.keyring = Keyring(self.keys, self.identity)
        self.sealer = Sealer(self.keys, CLUSTER, name.encode().ljust(8, b"-")[:8], self.keyring)
        self.opener = Opener(
            keyring=self.keyring,
            keys=self.keys,
            cluster=CLUSTER,
            directory=mesh.identities.get,
            access=mesh.book,
            clock=mesh.clock,
        )
        self.grants: list[Grant] = []
        if capabilities:
            self.grants.append(mesh.grant(self, *capabilities))
            self.fetch_keys()

    @property
    def grant(self) -> Grant:
        """Its first grant."""
        return self.grants[0]

    def fetch_keys(self) -> None:
        """Install the keys that the voter sends for the grants of this node."""
        self.keyring.install(self.mesh.packet(self), self.mesh.voters)

    def seal(self, address: Address = SECRET, **changes: Any) -> EventFrame:
        """Return a frame with one event."""
        fields: dict[str, Any] = {
            "schema_id": b"s" * 8,
            "first_seq": 1,
            "count": 1,
            "meta": b"the metadata",
            "payload": b"the payload",
            "hlc": self.mesh.clock.ms << 16,
            "policy_epoch": self.mesh.book.policy.epoch,
        }
        return self.sealer.events(address, **(fields | changes))


def channel_sides(of: dict[str, Any]) -> list[channel.Channel]:
    """Return asker and answerer of the channel that `Mesh.channel` describes. It begins at 0 ms."""
    cluster = bytes.fromhex(of["cluster"])
    asker, answerer = (
        {key: bytes.fromhex(text) for key, text in of[side].items()} for side in ("asker", "answerer")
    )
    asker_keys, answerer_keys = _channel_keys(asker), _channel_keys(answerer)
    with mock.patch("os.urandom", side_effect=[asker["ephemeral_private"], answerer["ephemeral_private"]]):
        offer = ChannelOffer(
            asker_keys,
            cluster,
            asker["incarnation"],
            node_pub=answerer["node_pub"],
            channel_pub=answerer_keys.channel_pub,
            now_ms=0,
        )
        accepted = accept_channel(
            answerer_keys,
            cluster,
            answerer["incarnation"],
            offer.message,
            initiator=channel.Party(asker["node_pub"], asker["incarnation"]),
            channel_pub=asker_keys.channel_pub,
            suite=of["suite"],
            now_ms=0,
        )
    assert accepted is not None
    return [offer.finish(accepted[1], answerer["incarnation"]), accepted[0]]


def derived_keys(raw: bytes, link: str, token_id: bytes) -> dict[str, str]:
    """Return all that is derived from some bytes as a wrapping secret and as an enrol key, in hex."""
    node, voters = WrapSecret(raw), EnrolKey(raw)
    keys = {
        "wrap_pub": node.wrap_pub,
        "channel_pub": node.channel_pub,
        "join_pub": voters.join_pub,
        "voucher_pub": voters.voucher_pub,
        "invites_key": voters.invites_key(),
        "broker_secret": voters.broker_secret(),
        "link_seed": voters.link_seed(link),
        "token_secret": voters.token_secret(token_id),
    }
    return {name: key.hex() for name, key in keys.items()}


def _channel_keys(side: dict[str, bytes]) -> NodeKeys:
    unused = Ed25519PrivateKey.generate()
    keys = NodeKeys(unused, WrapSecret(side["wrap_secret"]), unused)
    keys.node_pub = side["node_pub"]
    return keys


class Mesh:
    """An authority, a voter, and the grants of all nodes."""

    def __init__(self) -> None:
        self.clock = StillClock()
        self.authority = Authority.generate(CLUSTER)
        self.identities: dict[bytes, Identity] = {}
        self.roots = frozenset({self.authority.grant_pub})
        self.book = GrantStore(CLUSTER, self.roots, clock=self.clock, directory=self.identities.get)
        self.tree = KeyTree.generate(CLUSTER)
        self.epochs = Epochs()
        self.voter = Party(self, "voter")
        self.voters = {self.voter.identity.tag: self.voter.identity}
        self.edge = Party(self, "edge", Capability(Action.OWN, "read.logical.edge.>"))
        self.hub = Party(self, "hub", Capability(Action.META_READ | Action.PAYLOAD_OPEN, ">"))
        self.meta = Party(self, "meta", Capability(Action.META_READ, ">"))
        self.outsider = Party(self, "outsider")

    def grant(self, party: Party, *capabilities: Capability, **changes: Any) -> Grant:
        """A grant of the authority, noted in the book."""
        fields: dict[str, Any] = {
            "not_before_ms": NOW_MS - LIFE_MS,
            "not_after_ms": NOW_MS + LIFE_MS,
            "policy_epoch": 0,
        }
        grant = self.authority.issue_grant(party.keys.node_pub, capabilities, **(fields | changes))
        self.book.add(grant, self.clock.ms)
        return grant

    def packet(self, party: Party) -> bytes:
        """Return a key packet for all grants of a node."""
        return self.tree.packet(
            self.voter.keys,
            self.voter.identity,
            party.identity,
            party.grants,
            hlc=first_stamp(self.clock.ms),
            epochs=self.epochs,
        )

    def channel(self, suite: int = 1) -> dict[str, Any]:
        """Return what a channel from the edge to the hub is derived from, as in the test vectors."""
        found: dict[str, Any] = {"cluster": CLUSTER.hex(), "suite": suite}
        for side, party in (("asker", self.edge), ("answerer", self.hub)):
            found[side] = {
                "node_pub": party.keys.node_pub.hex(),
                "incarnation": os.urandom(8).hex(),
                "wrap_secret": party.keys._wraps[0].raw.hex(),
                "ephemeral_private": os.urandom(32).hex(),
            }
        return found

    def rotate(self, path: tuple[str, ...], *, in_ms: int = 0) -> None:
        """Rotate the key of a node of the tree.

        The other nodes do not know about it until the test tells them.
        """
        node, vector = self.epochs.next_of(path)
        if not node and not self.tree.store.has_root(vector[0]):
            self.tree.store.generate_root_keys(vector[0])
        kc = self.tree.commitments(node, vector)
        one = KeyRotation(
            node, vector[-1], self.clock.ms + in_ms, self.book.policy.epoch, kc, above=vector[:-1]
        )
        self.epochs = self.epochs.with_rotations([one], self.clock.ms)
