"""Re-encryption of stored frames whose producer lacked the route's current key when it recorded them.

A draft is a stored frame encrypted with a key that only its producer has, so creating one needs no grant,
policy or clock. A `Sealer` with a `DraftKeyring` creates drafts. Before a frame is sent, `reseal` re-encrypts
it with the key of the route's current epoch.

Invariants:

- Re-encryption changes neither the events and their ids, nor the timestamp of the frame. Only a frame that
  was plaintext grows, by the tags of its sections.
- It never reuses a nonce. The frame may come from an earlier run whose counters are unknown, so it gets a
  random generation and counter.
"""

import hashlib
import os
import struct
from typing import Final

from meshfold_core.errors import FrameRejected
from meshfold_core.model.address import Address
from meshfold_core.model.registry import FrameKind
from meshfold_native import SectionKey
from meshfold_security.epochs import OUTSIDE, ZERO, Epochs, KeyRotation, Vector, pack_vector, unpack_vector
from meshfold_security.frame import HEADER_BYTES, SIGNATURE_BYTES, Flags, Header
from meshfold_security.identity import Identity
from meshfold_security.key_tree import commitment
from meshfold_security.keyring import Keyring
from meshfold_security.keys import NodeKeys
from meshfold_security.seal import SIG_DOMAIN, section_aad, signed_bytes, subkey
from meshfold_security.stored import stored_address

__all__ = ("DRAFT", "DraftKeyring", "reseal")

#: The epochs that a draft names. No route can have them.
DRAFT: Final[Vector] = (OUTSIDE, *ZERO[1:])
#: Random generations have this bit. A `Sealer` counts its own from 0, and never reaches it.
_RESEALED: Final = 1 << 31
_TAG_BYTES: Final = 16


class DraftKeyring(Keyring):
    """Derives a key for every route from this node's own secret. The keys are stable across restarts."""

    def __init__(self, keys: NodeKeys, identity: Identity) -> None:
        super().__init__(keys, identity)
        self._epochs = Epochs((KeyRotation((), OUTSIDE, 0, 0),))

    def key_at(self, key_class: str, address: Address, vector: Vector) -> tuple[bytes, bytes]:
        """Return (key, commitment) for the drafts of a route."""
        key = self._keys.own_key(b"MF1 draft" + key_class.encode() + address.text.encode())
        return key, commitment(key_class, address.tokens, vector, key)


def reseal(
    frame: bytes, address: Address, keys: NodeKeys, keyring: Keyring, drafts: DraftKeyring, vector: Vector
) -> bytes:
    """Re-encrypt a stored frame of this node with the key for `vector`, and sign it again.

    A frame in plaintext is encrypted.

    :raises KeyMissing: if this node lacks the key of the frame, or the new one
    :raises FrameRejected: if the frame is damaged
    """
    address = stored_address(address)
    old = Header.parse(frame)
    old_vector = unpack_vector(old.key_epochs)
    old_key_of = drafts.key_at if old_vector == DRAFT else keyring.recorded_key
    generation, counter = struct.unpack(">IQ", os.urandom(12))
    is_plain = not old.flags & Flags.ENC
    growth = _TAG_BYTES if is_plain else 0
    new = old._replace(
        flags=old.flags | Flags.ENC,
        meta_len=old.meta_len + growth,
        payload_len=old.payload_len + growth,
        generation=generation | _RESEALED,
        frame_ctr=counter >> 2 << 1,
        suite=keyring.suite,
        key_epochs=pack_vector(vector),
    )

    def cipher(header: Header, key_class: str, key: bytes, kc: bytes) -> tuple[SectionKey, bytes]:
        sender = (address.digest, keys.node_pub)
        raw = subkey(key, key_class, *sender, header.incarnation, header.generation, FrameKind.EVENT)
        return SectionKey(header.suite, raw), section_aad(key_class, header.encode(), *sender, kc)

    def replace_key(key_class: str, section: bytes, place: int) -> bytes:
        plain: bytes | None = section
        if not is_plain:
            if not section:
                return b""
            opening, bound = cipher(old, key_class, *old_key_of(key_class, address, old_vector))
            plain = opening.open(old.frame_ctr + place, section, bound)
        if plain is None:
            raise FrameRejected("tag", f"the section {key_class} cannot be decrypted")
        sealing, bound = cipher(new, key_class, *keyring.key_at(key_class, address, vector))
        return sealing.seal(new.frame_ctr + place, plain, bound)

    middle = HEADER_BYTES + old.meta_len
    meta = replace_key("m", frame[HEADER_BYTES:middle], 0)
    payload = replace_key("d", frame[middle:-SIGNATURE_BYTES], 1)
    head = new.encode()
    signed = signed_bytes(address.digest, head, meta, hashlib.sha256(payload).digest() if payload else b"")
    return head + meta + payload + keys.sign(SIG_DOMAIN, signed)
