"""The keys that a node holds.

A `Keyring` installs the key packets that voters send, and derives each route's key from them. A vector of
epochs, one for each level of the key tree, selects the key.

Invariants:

- A key is installed only from a packet that a voter signed, and only if it matches its commitment.
- A second, different key for the same tree node and the same epochs is rejected.
- There is no trial decryption, because the vector in a frame identifies its key.
- The cache of derived keys is bounded.
"""

import struct
from collections.abc import Callable, Mapping
from itertools import pairwise
from typing import Final

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import FrameRejected, KeyMissing
from meshfold_core.model.address import Address
from meshfold_security.capacity import MESH_ROUTES_MAX
from meshfold_security.codec import Reader
from meshfold_security.epochs import ANNOUNCED_MS_MAX, DEPTH, OUTSIDE, OVERLAP_MS, Epochs, Vector
from meshfold_security.fork import ForkGuarded
from meshfold_security.identity import Identity
from meshfold_security.key_store import CLASSES
from meshfold_security.key_tree import PACKET_DOMAIN, Slot, commitment, derive, packet_stamp, unwrap
from meshfold_security.keys import NodeKeys, verify
from meshfold_security.stamps import stamp_ms

__all__ = ("Keyring",)

PACKET_BYTES_MAX: Final = 768 * 1024
CACHE_MAX: Final = 2 * MESH_ROUTES_MAX
#: Keys of the tree that are kept. This is enough for several epochs of everything that a node is granted.
SLOTS_MAX: Final = 8 * MESH_ROUTES_MAX
#: Keys of earlier epochs that are kept. When the limit is reached, the oldest is evicted.
#: It is fetched again on demand.
PAST_MAX: Final = 2 * MESH_ROUTES_MAX
MEMBERS_MAX: Final = 4
_NAMES: Final = {"m": "metadata", "d": "payload", "x": "debug"}
_Members = list[tuple[int, int, bytes]]


class Keyring(ForkGuarded):
    """The keys that this node may use. Its `repr` does not show them."""

    def __init__(self, keys: NodeKeys, identity: Identity) -> None:
        super().__init__()
        self._keys = keys
        self._identity = identity
        self._slots: dict[Slot, bytes] = {}
        #: keys of single routes for earlier epochs, for stored frames; live frames are never opened with them
        self._past: BoundedDict[Slot, bytes] = BoundedDict(PAST_MAX)
        self._cache: dict[tuple[str, str, Vector], tuple[bytes, bytes]] = {}
        #: for stored frames; it is separate, because it has keys of earlier epochs too
        self._recorded: dict[tuple[str, str, Vector], tuple[bytes, bytes]] = {}
        self._members: _Members = []
        self._epochs = Epochs()
        self.suite = 1
        #: rises whenever a key is erased or the epochs change, so that users derive their subkeys again
        self.revision = 0
        #: called with the class and the route of a missing key.
        #: Returns whether it requested the key from the voters
        self.on_missing: Callable[[str, Address], bool] = lambda key_class, address: False

    @property
    def epochs(self) -> Epochs:
        """The key epochs that the voters announced."""
        return self._epochs

    def set_epochs(self, epochs: Epochs, suite: int, now_ms: int) -> None:
        """Apply the epochs and the cipher suite of a newer policy.

        Keys that can no longer be in use are erased.

        :param now_ms: the current time, in ms since 1970
        :raises FrameRejected: with reason `commit` if an installed key does not match the voters' commitment
        """
        for rotation in epochs.rotations:
            if rotation.shredded:
                self.forget(rotation.path, rotation.vector)
                continue
            for key_class, kc in zip(CLASSES, rotation.kc, strict=True):
                held = self._slots.get((key_class, rotation.path, rotation.vector))
                if held is not None and commitment(key_class, rotation.path, rotation.vector, held) != kc:
                    place = ".".join(rotation.path) or ">"
                    raise FrameRejected("commit", f"the key of {place} does not match the voters' commitment")
        self._epochs = epochs.begun_by(now_ms)
        self.suite = suite
        self.revision += 1
        self._prune(now_ms)

    def _prune(self, now_ms: int) -> None:
        for slot in list(self._slots):
            _, tokens, vector = slot
            line = self._epochs.timeline(tokens)
            ends_ms = {known: after for (_, known), (after, _) in pairwise(line)}
            # The policy no longer names this older epoch, so it ended before those that the policy names.
            forgotten = vector < line[-1][1] and vector not in ends_ms
            if forgotten or ends_ms.get(vector, now_ms) + 2 * OVERLAP_MS < now_ms:
                del self._slots[slot]
        self._clear_caches()

    def _clear_caches(self) -> None:
        self._cache.clear()
        self._recorded.clear()

    def install(self, packet: bytes, voters: Mapping[bytes, Identity]) -> int:
        """Open a key packet, install its keys and return their number.

        :param voters: the identities of the voters, by tag
        :raises FrameRejected: with reason `size`, `member`, `sig`, `unwrap`, `commit`, `limit` or `format`.
            No key has been installed then
        """
        self.check_fork()
        if len(packet) > PACKET_BYTES_MAX:
            raise FrameRejected(
                "size", f"a key packet of {len(packet)} bytes; the maximum is {PACKET_BYTES_MAX}"
            )
        reader = Reader(packet)
        voter_tag, grantee_tag, _, size = reader.unpack(">8s8sQI")
        box = reader.take(size)
        signature = reader.take(64)
        reader.end()
        voter = voters.get(voter_tag)
        if voter is None:
            raise FrameRejected("member", "the sender of the key packet is not a voter")
        verify(voter.node_pub, PACKET_DOMAIN, packet[:-64], signature)
        if grantee_tag != self._identity.tag:
            raise FrameRejected("unwrap", "the key packet is for another node")
        info = PACKET_DOMAIN + self._identity.cluster + packet[:24]
        members, slots = _read_body(unwrap(box, self._keys.wrap_privates, info, "the key packet"))
        at_ms = stamp_ms(packet_stamp(packet))
        self._check(slots)
        known = {member_key[0]: member_key for member_key in self._members}
        for epoch, activate_ms, key in members:
            # An epoch that begins too far ahead counts as begun, as in `Epochs.begun_by`.
            late = activate_ms > at_ms + ANNOUNCED_MS_MAX
            known[epoch] = epoch, at_ms if late else activate_ms, key
        self._members = sorted(known.values())[-MEMBERS_MAX:]
        self._slots.update(slots)
        self._clear_caches()
        return len(slots)

    def _check(self, slots: dict[Slot, bytes]) -> None:
        """Reject keys that differ from an installed key or from the voters' commitment."""
        rotation = {(rotation.path, rotation.vector): rotation.kc for rotation in self._epochs.rotations}
        for (key_class, tokens, vector), key in slots.items():
            held = self._slots.get((key_class, tokens, vector))
            if held is not None and held != key:
                raise FrameRejected("commit", f"a second, different key of {'.'.join(tokens) or '>'}")
            kc = rotation.get((tokens, vector))
            if kc is not None and commitment(key_class, tokens, vector, key) != kc[CLASSES.index(key_class)]:
                place = ".".join(tokens) or ">"
                raise FrameRejected("commit", f"the key of {place} does not match the voters' commitment")
        if len(self._slots.keys() | slots.keys()) > SLOTS_MAX:
            raise FrameRejected("limit", f"more than {SLOTS_MAX} keys")

    def key_for(self, key_class: str, address: Address, at_ms: int = 0) -> tuple[bytes, bytes, Vector]:
        """Return (key, commitment, vector) for encrypting at a given time.

        :param key_class: `m` for metadata, `d` for payload, `x` for debug
        :param at_ms: the time, in ms since 1970
        :raises KeyMissing: if the key cannot be derived from any installed key
        """
        vector = self._epochs.vector(address.tokens, at_ms)
        return (*self.key_at(key_class, address, vector), vector)

    def key_at(self, key_class: str, address: Address, vector: Vector) -> tuple[bytes, bytes]:
        """Return (key, commitment) of a route for the epochs that a frame names.

        :param key_class: `m` for metadata, `d` for payload, `x` for debug
        :raises KeyMissing: if the key cannot be derived from any installed key. Its field `because` is
            `epoch` if this node has a key of the route for another epoch, and `grant` if it has none
        """
        cached = self._cache.get((key_class, address.text, vector))
        if cached is not None:
            return cached
        self.check_fork()
        tokens = address.tokens
        for depth in range(DEPTH, -1, -1):
            key = self._slots.get((key_class, tokens[:depth], vector[: depth + 1]))
            if key is None or (vector[0] == OUTSIDE and depth < DEPTH):
                continue
            key = derive(key, key_class, tokens[:depth], tokens, vector)
            committed = key, commitment(key_class, tokens, vector, key)
            if len(self._cache) >= CACHE_MAX:
                self._cache.clear()
            self._cache[key_class, address.text, vector] = committed
            return committed
        entitled = self.on_missing(key_class, address) or self._entitled(key_class, tokens)
        raise KeyMissing(
            f"this node has no {_NAMES[key_class]} key of {address.short} for epoch {vector}"
            if entitled
            else f"this node has no {_NAMES[key_class]} key of {address.short}",
            fix="voters send keys for grants; check the grants with `meshfold grant explain`",
            route=address.short,
            key_class=key_class,
            because="epoch" if entitled else "grant",
        )

    def recorded_key(self, key_class: str, address: Address, vector: Vector) -> tuple[bytes, bytes]:
        """Return (key, commitment) for a recorded frame. The keys of `add_past` are used, too.

        :raises KeyMissing: if the key cannot be derived from any key that this node holds
        """
        self.check_fork()
        if (cached := self._recorded.get((key_class, address.text, vector))) is not None:
            return cached
        tokens = address.tokens
        for depth in range(DEPTH, -1, -1):
            slot = key_class, tokens[:depth], vector[: depth + 1]
            key = self._past.get(slot) or self._slots.get(slot)
            if key is not None and (vector[0] != OUTSIDE or depth == DEPTH):
                key = derive(key, key_class, tokens[:depth], tokens, vector)
                committed = key, commitment(key_class, tokens, vector, key)
                if len(self._recorded) >= CACHE_MAX:
                    self._recorded.clear()
                self._recorded[key_class, address.text, vector] = committed
                return committed
        self.on_missing(key_class, address)
        raise KeyMissing(
            f"this node has no {_NAMES[key_class]} key of {address.short} for epoch {vector}",
            fix="a node gets only the keys used since it was granted access; to read older events,"
            " add `reads_since` to its role",
            route=address.short,
            key_class=key_class,
            because="grant",
        )

    def add_past(self, address: Address, vector: Vector, keys: Mapping[str, bytes]) -> None:
        """Keep the keys of a route for an earlier epoch, by class.

        Keys of a shredded epoch are ignored.
        """
        self.check_fork()
        if not self.is_shredded(address, vector):
            self._past.update({(key_class, address.tokens, vector): key for key_class, key in keys.items()})

    def is_shredded(self, address: Address, vector: Vector) -> bool:
        """Return whether the policy says that an epoch of a route was shredded."""
        epoch = (address.tokens, vector)
        return any(
            rotation.shredded and (rotation.path, rotation.vector) == epoch
            for rotation in self._epochs.rotations
        )

    def forget_from(self, epochs: Epochs) -> None:
        """Erase the members' keys, and the keys of the newest of these epochs and of later ones.

        Call it before the keys of restored voters are installed. They do not know which epochs were used
        after their backup, and use them again with other keys.
        """
        for keys in (self._slots, self._past):
            for slot in [slot for slot in keys if slot[2] >= epochs.timeline(slot[1])[-1][1]]:
                del keys[slot]
        self._members.clear()
        self._clear_caches()
        self.revision += 1

    def forget_past(self) -> None:
        """Erase the keys of earlier epochs, because the grant that included them is no longer valid."""
        self._past.clear()
        self._recorded.clear()

    def _entitled(self, key_class: str, tokens: tuple[str, ...]) -> bool:
        """Return whether this node has a key, of any epoch, from which keys of the route can be derived."""
        return any(
            held_class == key_class and tokens[: len(path)] == path for held_class, path, _ in self._slots
        )

    def forget(self, tokens: tuple[str, ...], vector: Vector) -> int:
        """Erase the keys of one node of the tree and return how many there were."""
        gone = [slot for slot in self._slots if slot[1:] == (tokens, vector)]
        for slot in gone:
            del self._slots[slot]
        for slot in [slot for slot in self._past if slot[1:] == (tokens, vector)]:
            del self._past[slot]
        self._clear_caches()
        self.revision += 1
        return len(gone)

    def held(self) -> list[tuple[str, tuple[str, ...], Vector]]:
        """Return the class, path and epochs of every installed key. They are not secret."""
        return sorted(self._slots)

    def held_past_keys(self) -> list[tuple[str, tuple[str, ...], Vector]]:
        """Return the class, path and epochs of every key of an earlier epoch."""
        return sorted(self._past)

    def members_for(self, at_ms: int) -> tuple[int, bytes]:
        """Return (epoch, key) of the members' key at a time.

        This key encrypts heartbeats, credit and acknowledgements.

        :raises KeyMissing: if no key packet has been installed yet
        """
        self.check_fork()
        for epoch, activate_ms, key in reversed(self._members):
            if activate_ms <= at_ms:
                return epoch, key
        if self._members:
            # No key is active yet: several were announced shortly after each other, or this node's clock is
            # behind. Use the oldest one, because every member has it.
            return self._members[0][0], self._members[0][2]
        raise KeyMissing(
            "this node has no members' key yet",
            fix="a voter sends it with the first grant",
            key_class="members",
        )

    def members_at(self, epoch: int) -> bytes:
        """Return the members' key of an epoch.

        :raises KeyMissing: if this node does not have it
        """
        self.check_fork()
        for known, _, key in self._members:
            if known == epoch:
                return key
        raise KeyMissing(
            f"this node has no members' key for epoch {epoch}", key_class="members", because="epoch"
        )

    def erase(self) -> None:
        """Erase every key."""
        self.revision += 1
        self._slots.clear()
        self._past.clear()
        self._clear_caches()
        self._members.clear()

    def __repr__(self) -> str:
        return "Keyring(REDACTED)"


def _read_body(body: bytes) -> tuple[_Members, dict[Slot, bytes]]:
    reader = Reader(body)
    (count,) = reader.unpack(">B")
    if not 0 < count <= MEMBERS_MAX:
        raise FrameRejected(
            "format", f"a key packet with {count} members' keys instead of 1 to {MEMBERS_MAX}"
        )
    members: _Members = []
    for _ in range(count):
        number, epoch = reader.unpack(">HQ")
        members.append((number, epoch, reader.take(32)))
    (count,) = reader.unpack(">H")
    slots: dict[Slot, bytes] = {}
    for _ in range(count):
        key_class = reader.take(1).decode("ascii", "replace")
        (n_tokens,) = reader.unpack(">B")
        if key_class not in CLASSES or n_tokens > DEPTH:
            raise FrameRejected(
                "format", "an entry of the key packet has an unknown class or a path that is too long"
            )
        tokens = tuple(reader.text() for _ in range(n_tokens))
        vector: Vector = struct.unpack(f">{n_tokens + 1}H", reader.take(2 * (n_tokens + 1)))
        kc = reader.take(32)
        key = reader.take(32)
        if commitment(key_class, tokens, vector, key) != kc:
            place = ".".join(tokens) or ">"
            raise FrameRejected("commit", f"the key of {place} does not match its commitment")
        if (key_class, tokens, vector) in slots:
            raise FrameRejected("format", "the key packet contains an entry twice")
        slots[key_class, tokens, vector] = key
    reader.end()
    return members, slots
