"""The keys of the frames in a producer's outbox.

`OutboxKeys` lets a producer decrypt the frames on its own disk while no voter is reachable.

Invariants:

- It holds only those keys of one route with which this node has encrypted frames. No other key can be derived
  from them.
- The keys are saved encrypted to the node's wrapping key. Shredding replaces that key, so earlier copies on
  the disk become unreadable.
- A key of a shredded epoch is neither used nor saved.

Old key packets are not kept instead, because they open every route that the node was granted.
"""

import contextlib
import struct
from typing import Final

from meshfold_core.errors import FrameRejected, KeyMissing
from meshfold_core.model.address import Address
from meshfold_security.epochs import Vector, pack_vector, unpack_vector
from meshfold_security.fork import ForkGuarded
from meshfold_security.key_tree import commitment, unwrap, wrap
from meshfold_security.keyring import Keyring
from meshfold_security.keys import NodeKeys
from meshfold_security.reseal import DRAFT, DraftKeyring
from meshfold_security.stored import stored_address

__all__ = ("OutboxKeys",)

#: The epochs, the metadata key and the payload key.
_SAVED: Final = struct.Struct(">14s32s32s")


class OutboxKeys(ForkGuarded):
    """The keys of one outbox, by the epochs in the header of a frame. Its `repr` does not show them."""

    def __init__(self, address: Address, keys: NodeKeys, keyring: Keyring, drafts: DraftKeyring) -> None:
        super().__init__()
        self._address = stored_address(address)
        self._info = b"MF1 outbox keys" + address.digest
        self._keys = keys
        self._keyring = keyring
        self._drafts = drafts
        self._kept: dict[bytes, tuple[bytes, bytes]] = {}
        self._draft_keys: dict[str, tuple[bytes, bytes]] = {}
        #: the wrapping key of the last `export`; None if the keys have changed since
        self._exported_to: bytes | None = keys.wrap_pub

    @property
    def needs_export(self) -> bool:
        """Whether the keys or the wrapping key have changed since `export`."""
        return self._exported_to != self._keys.wrap_pub

    def keep(self, epochs: bytes) -> None:
        """Keep the keys with which a frame was just encrypted. A draft needs none."""
        if epochs not in self._kept and (vector := unpack_vector(epochs)) != DRAFT:
            with contextlib.suppress(KeyMissing):
                meta, payload = (self._keyring.key_at(kind, self._address, vector)[0] for kind in "md")
                self._kept[epochs] = meta, payload
                self._exported_to = None

    def retain(self, needed: set[bytes]) -> None:
        """Erase the keys of all other epochs, and those that were shredded."""
        for epochs in list(self._kept):
            if epochs not in needed or self.is_shredded(epochs):
                del self._kept[epochs]
                self._exported_to = None

    def is_shredded(self, epochs: bytes) -> bool:
        """Return whether the policy says that these epochs of the route were shredded."""
        return self._keyring.is_shredded(self._address, unpack_vector(epochs))

    def key_of(self, key_class: str, address: Address, vector: Vector) -> tuple[bytes, bytes]:
        """Return (key, commitment) for a frame of the outbox, as `Keyring.recorded_key` does.

        :raises KeyMissing: if the key is neither here nor in the keyring
        """
        self.check_fork()
        if vector == DRAFT:
            if key_class not in self._draft_keys:
                self._draft_keys[key_class] = self._drafts.key_at(key_class, address, vector)
            return self._draft_keys[key_class]
        try:
            return self._keyring.recorded_key(key_class, address, vector)
        except KeyMissing:
            epochs = pack_vector(vector)
            if epochs not in self._kept or self.is_shredded(epochs):
                raise
        key = self._kept[epochs]["md".index(key_class)]
        return key, commitment(key_class, address.tokens, vector, key)

    def export(self) -> bytes:
        """Return the keys, encrypted to this node. The result is empty if there are none."""
        # Read first: a wrapping key that has replaced another must never get a key that was shredded before.
        public = self._keys.wrap_pub
        self.retain(set(self._kept))
        self._exported_to = public
        plain = b"".join(_SAVED.pack(epochs, *keys) for epochs, keys in self._kept.items())
        return plain and wrap(plain, public, self._info)

    def restore(self, exported: bytes) -> None:
        """Add the keys of an `export`. Nothing is added if the wrapping key was replaced since."""
        with contextlib.suppress(FrameRejected):
            plain = exported and unwrap(
                exported, self._keys.wrap_privates, self._info, "the keys of an outbox"
            )
            self._kept |= {epochs: (meta, payload) for epochs, meta, payload in _SAVED.iter_unpack(plain)}

    def erase(self) -> None:
        """Erase every key."""
        self._kept.clear()
        self._draft_keys.clear()

    def __repr__(self) -> str:
        return "OutboxKeys(REDACTED)"
