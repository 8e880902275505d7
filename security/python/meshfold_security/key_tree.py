"""Hierarchical key derivation and the distribution of keys to nodes.

Each class of keys has a random root key. The key of each address prefix is derived from the key of its
parent:

    K(child) = HKDF-SHA256(K(parent), info = "MF1 key" || class || path || epoch of the child)

`path` contains the tokens of the prefix, each preceded by its length. `meshfold_security.epochs` describes
the epochs.

A node with a grant for a prefix receives the key of that prefix and derives the keys below it. Each node
therefore needs only one key packet, however many routes there are. A pattern that contains `*` yields no key
above its last token, so the node receives only the keys of the routes that it requests by name.
"""

import contextlib
import hashlib
import struct
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, takewhile
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from meshfold_core.errors import FrameRejected
from meshfold_core.model.registry import Action
from meshfold_security.capability import Capability, has_wildcard, pattern_covers
from meshfold_security.epochs import ANNOUNCED_MS_MAX, DEPTH, OUTSIDE, Epochs, Vector
from meshfold_security.grant import Grant
from meshfold_security.identity import SKEW_MS, Identity
from meshfold_security.key_store import CLASSES, KeyStore
from meshfold_security.keys import NodeKeys
from meshfold_security.stamps import Stamp, stamp_ms

__all__ = (
    "CLASSES",
    "KeyTree",
    "child_key",
    "commitment",
    "derive",
    "encode_path",
    "packet_stamp",
    "split_packets",
    "unwrap",
    "wrap",
)

PACKET_DOMAIN: Final = b"MF1 keys"
#: The largest value of a packet's count field.
PACKET_KEYS_MAX: Final = 65_535

_ACTION_CLASSES: Final = {
    Action.META_READ: ("m",),
    Action.PAYLOAD_OPEN: ("d",),
    Action.DEBUG_READ: ("x",),
    Action.OWN: ("m", "d", "x"),
}
#: Actions that include keys. If one of them is revoked or expires, the keys of its pattern are rotated.
KEYED: Final = Action.META_READ | Action.PAYLOAD_OPEN | Action.DEBUG_READ | Action.OWN
#: Bytes of a packet for the keys of named routes. During a rotation they take twice as many.
NAMED_BYTES_MAX: Final = 256 * 1024
_ENTRY_BYTES: Final = 80
Slot = tuple[str, tuple[str, ...], Vector]


def _suite() -> hpke.Suite:
    """Return the HPKE suite (RFC 9180): X25519, HKDF-SHA256 and ChaCha20-Poly1305."""
    return hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.CHACHA20_POLY1305)


def wrap(data: bytes, public: bytes, info: bytes) -> bytes:
    """Encrypt `data` with HPKE for the holder of an X25519 key."""
    return _suite().encrypt(data, X25519PublicKey.from_public_bytes(public), info=info)


def unwrap(box: bytes, privates: Iterable[X25519PrivateKey], info: bytes, what: str) -> bytes:
    """Decrypt the output of `wrap` with the first private key that fits.

    :param what: the name of the data, for the error message
    :raises FrameRejected: with reason `unwrap` if none of the keys fits
    """
    for private in privates:
        with contextlib.suppress(InvalidTag, ValueError):
            return _suite().decrypt(box, private, info=info)
    raise FrameRejected("unwrap", f"{what} cannot be decrypted with this node's keys")


def packet_stamp(packet: bytes) -> Stamp:
    """Return the timestamp of a key packet, by the voter's hybrid clock."""
    return Stamp(int.from_bytes(packet[16:24], "big"))


def split_packets(data: bytes) -> list[bytes]:
    """Split key packets that follow each other. They are not verified."""
    packets: list[bytes] = []
    while data:
        size_bytes = 28 + int.from_bytes(data[24:28], "big") + 64
        packets.append(data[:size_bytes])
        data = data[size_bytes:]
    return packets


def encode_path(tokens: Sequence[str]) -> bytes:
    """Encode the tokens of a path, each with its length, so that no two paths have the same encoding."""
    return _encode_path(tuple(tokens))


@lru_cache(maxsize=1024)
def _encode_path(tokens: tuple[str, ...]) -> bytes:
    return b"".join(bytes([len(token)]) + token.encode() for token in tokens)


def child_key(parent: bytes, key_class: str, tokens: Sequence[str], epoch: int) -> bytes:
    """Derive the key of the node at `tokens` from the key of its parent."""
    info = b"MF1 key" + key_class.encode() + encode_path(tokens) + struct.pack(">H", epoch)
    return HKDF(SHA256(), 32, None, info).derive(parent)


def derive(
    key: bytes, key_class: str, have: Sequence[str], want: Sequence[str], epochs: Sequence[int]
) -> bytes:
    """Derive the key of the node at `want` from the key of the node at `have` above it.

    :param epochs: the epochs from the root to `want`
    """
    for depth in range(len(have), len(want)):
        key = child_key(key, key_class, want[: depth + 1], epochs[depth + 1])
    return key


def commitment(key_class: str, tokens: Sequence[str], epochs: Sequence[int], key: bytes) -> bytes:
    """Return the commitment to a key: a hash that binds it to its class, path and epochs.

    Frames are bound to it too, so no second key can open the same frame.
    """
    vector = struct.pack(f">{len(epochs)}H", *epochs)
    return hashlib.sha256(b"MF1 commit" + key_class.encode() + encode_path(tokens) + vector + key).digest()


@lru_cache(maxsize=256)
def key_classes(actions: Action) -> frozenset[str]:
    """Return the classes of keys that these actions include."""
    return frozenset(
        key_class for action, held in _ACTION_CLASSES.items() if actions & action for key_class in held
    )


def path_of(pattern: str) -> tuple[str, ...]:
    """Return the lowest node of the tree that is above all addresses of a pattern.

    Rotating this node replaces the keys of those addresses. If the pattern contains `*`, the node's key
    decrypts more than the pattern matches, so use `keyed_paths` to choose the keys to distribute.
    """
    return tuple(takewhile(lambda token: token not in ("*", ">"), pattern.split(".")))


def keyed_paths(capability: Capability, named: Iterable[str]) -> list[tuple[str, ...]]:
    """Return the nodes of the tree whose keys a capability gives.

    No key opens an address outside its pattern.

    :param named: addresses for which the holder wants keys; they matter only if the pattern has a `*`
    """
    pattern = capability.pattern
    if not capability.actions & KEYED:
        return []
    if not has_wildcard(pattern):
        return [path_of(pattern)]
    depth = len(pattern.removesuffix(".>").split("."))
    paths = (tuple(address.split(".")[:depth]) for address in named if pattern_covers(pattern, address))
    return list(dict.fromkeys(paths))


def _fitting(named: Sequence[str]) -> list[str]:
    """Return the longest suffix of `named` whose keys, three for each address, fit into a packet."""
    sizes = accumulate(len(CLASSES) * (len(address) + _ENTRY_BYTES) for address in reversed(named))
    count = sum(size_bytes <= NAMED_BYTES_MAX for size_bytes in sizes)
    return list(named[len(named) - count :])


def _begins_after(from_ms: int, end_ms: int, now_ms: int) -> bool:
    """Return whether an announced key begins only after a grant has ended, so that it does not include it.

    A key that is dated too far ahead is in use already: see `Epochs.begun_by`.
    """
    return max(now_ms, end_ms + SKEW_MS) < from_ms <= now_ms + ANNOUNCED_MS_MAX


class KeyTree:
    """Derives keys from the root keys in a store, and creates key packets.

    Used by voters. Its `repr` does not show keys.
    """

    def __init__(self, cluster: bytes, store: KeyStore) -> None:
        self._cluster = cluster
        self.store = store
        #: how many key packets were created
        self.wraps = 0

    @classmethod
    def generate(cls, cluster: bytes) -> KeyTree:
        """Create a tree with new root keys, in memory only."""
        return cls(cluster, KeyStore.generate())

    def key(self, key_class: str, tokens: Sequence[str], vector: Vector) -> bytes:
        """Return the key of a node of the tree for a vector of epochs.

        :raises KeyMissing: if this voter does not have the root key of that epoch
        """
        return derive(self.store.root(key_class, vector[0]), key_class, (), tokens, vector)

    def commitments(self, tokens: Sequence[str], vector: Vector) -> tuple[bytes, ...]:
        """Return the commitments to a tree node's keys, one for each class, for a `KeyRotation`."""
        return tuple(
            commitment(key_class, tokens, vector, self.key(key_class, tokens, vector))
            for key_class in CLASSES
        )

    def outside_commitments(self, tokens: tuple[str, ...], vector: Vector) -> tuple[bytes, ...]:
        """Return the commitments to the keys of a route outside the tree.

        :raises KeyMissing: if its keys were shredded
        """
        return tuple(
            commitment(key_class, tokens, vector, self.store.outside(key_class, tokens, vector[-1]))
            for key_class in CLASSES
        )

    def slots(
        self,
        grants: Iterable[Grant],
        epochs: Epochs,
        now_ms: int,
        named: Sequence[str] = (),
        since: Epochs | None = None,
    ) -> Iterator[Slot]:
        """Yield the keys that the grants include, for the current and the announced epochs. Some may repeat.

        :param named: as for `keyed_paths`. If their keys do not fit into a packet, the last ones are included
        :param since: earlier epochs, whose keys are omitted
        """
        named = _fitting(named)
        ends_ms = {
            capability: grant.not_after_ms
            for grant in sorted(grants, key=lambda grant: grant.not_after_ms)
            for capability in grant.capabilities
        }
        for capability, end_ms in ends_ms.items():
            for path, from_ms, vector in self._epochs_of(capability, named, epochs):
                is_announced = from_ms > now_ms and not _begins_after(from_ms, end_ms, now_ms)
                is_known = since is not None and any(vector == known for _, known in since.timeline(path))
                if (is_announced or vector == epochs.vector(path, now_ms)) and not is_known:
                    yield from ((key_class, path, vector) for key_class in key_classes(capability.actions))

    @staticmethod
    def _epochs_of(
        capability: Capability, named: Sequence[str], epochs: Epochs
    ) -> Iterator[tuple[tuple[str, ...], int, Vector]]:
        """Yield the path, the beginning in ms and the vector of each epoch that a capability covers."""
        for path in keyed_paths(capability, named):
            if not (len(path) == DEPTH and epochs.outside(path)):
                yield from ((path, from_ms, vector) for from_ms, vector in epochs.timeline(path))
        # The keys of shreddable routes cannot be derived from other keys.
        for rotation in epochs.rotations:
            if rotation.shreddable and pattern_covers(capability.pattern, ".".join(rotation.path)):
                yield rotation.path, rotation.activate_ms, rotation.vector

    def _keys_of(self, slots: Iterable[Slot]) -> dict[Slot, bytes]:
        """Return the keys, except for those that were shredded."""
        keys: dict[Slot, bytes] = {}
        derived: dict[Slot, bytes] = {}
        for slot in slots:
            key = self.route_key(*slot) if slot[2][0] == OUTSIDE else self._derive_once(slot, derived)
            if key is not None:
                keys[slot] = key
        return keys

    def _derive_once(self, slot: Slot, derived: dict[Slot, bytes]) -> bytes:
        """Like `key`, but memoized in `derived`, because the paths in a packet share most prefixes."""
        key_class, path, vector = slot
        if not path:
            return self.store.root(key_class, vector[0])
        if slot not in derived:
            parent = self._derive_once((key_class, path[:-1], vector[:-1]), derived)
            derived[slot] = child_key(parent, key_class, path, vector[-1])
        return derived[slot]

    def route_key(self, key_class: str, tokens: tuple[str, ...], vector: Vector) -> bytes | None:
        """Return the key of one route for any epochs.

        Returns None if the key was shredded, or if this voter never had it.
        """
        if vector[0] != OUTSIDE:
            return self.key(key_class, tokens, vector) if self.store.has_root(vector[0]) else None
        is_kept = self.store.holds_outside(key_class, tokens, vector[-1])
        return self.store.outside(key_class, tokens, vector[-1]) if is_kept else None

    def packet(
        self,
        keys: NodeKeys,
        voter: Identity,
        grantee: Identity,
        grants: Iterable[Grant],
        *,
        hlc: Stamp,
        epochs: Epochs | None = None,
        named: Sequence[str] = (),
        since: Epochs | None = None,
    ) -> bytes:
        """Create a key packet with the keys that `slots` yields, and the members' keys.

        It is encrypted for `grantee` and signed by the voter. The layout, with sizes in bytes:

        voter_tag 8 | grantee_tag 8 | hlc 8 | box_len 4 | HPKE box | signature 64
        box: n_members 1 | n x (epoch 2 | activate_ms 8 | key 32)
             | n 2 | n x (class 1 | n_tokens 1 | path | epochs u16 x (n_tokens + 1) | kc 32 | key 32)
        """
        grants = list(grants)
        now_ms = stamp_ms(hlc)
        by_slot = self._keys_of(self.slots(grants, epochs or Epochs(), now_ms, named, since))
        end_ms = max((grant.not_after_ms for grant in grants), default=now_ms)
        members = list(self.store.members())
        # A packet needs at least one.
        members[1:] = [known for known in members[1:] if not _begins_after(known[1], end_ms, now_ms)]
        body = bytes([len(members)])
        for epoch, activate_ms, key in members:
            body += struct.pack(">HQ", epoch, activate_ms) + key
        if len(by_slot) > PACKET_KEYS_MAX:
            raise FrameRejected(
                "limit", f"the grants of {grantee.name} include more than {PACKET_KEYS_MAX} keys"
            )
        body += struct.pack(">H", len(by_slot))
        parts: list[bytes] = []
        for (key_class, tokens, vector), key in sorted(by_slot.items()):
            kc = commitment(key_class, tokens, vector, key)
            head = key_class.encode() + bytes([len(tokens)]) + encode_path(tokens)
            parts.append(head + struct.pack(f">{len(vector)}H", *vector) + kc + key)
        body += b"".join(parts)
        head = voter.tag + grantee.tag + struct.pack(">Q", hlc)
        box = wrap(body, grantee.wrap_pub, PACKET_DOMAIN + self._cluster + head)
        self.wraps += 1
        packet = head + struct.pack(">I", len(box)) + box
        return packet + keys.sign(PACKET_DOMAIN, packet)

    def __repr__(self) -> str:
        return "KeyTree(REDACTED)"
