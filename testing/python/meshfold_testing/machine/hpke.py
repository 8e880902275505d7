"""Deterministic HPKE encryption for the simulation.

`cryptography` always draws its ephemeral key from the real operating system. Site links compress data that
contains HPKE boxes, so those random bytes would change message sizes and make runs irreproducible. This
module implements the sender of RFC 9180 in base mode, with a key derived from the seed. Decryption still uses
the library.
"""

import hmac
from typing import Final

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from meshfold_testing.machine.scheduler import Process

__all__ = ("seeded_wrap",)

#: The version, with the id of the KEM and of the whole suite (sections 4.1 and 5.1).
_KEM: Final = b"HPKE-v1KEM\x00\x20"
_SUITE: Final = b"HPKE-v1HPKE\x00\x20\x00\x01\x00\x03"


def _extract(salt: bytes, material: bytes) -> bytes:
    return hmac.digest(salt, material, "sha256")


def _expand(secret: bytes, info: bytes, size_bytes: int) -> bytes:
    return hmac.digest(secret, size_bytes.to_bytes(2) + info + b"\x01", "sha256")[:size_bytes]


def seeded_wrap(process: Process, data: bytes, public: bytes, info: bytes) -> bytes:
    """Do what `key_tree.wrap` does, with the same result in each run."""
    moment = f"{process.world.seed} {process.scheduler.turns}".encode()
    ephemeral = X25519PrivateKey.from_private_bytes(_extract(moment, public + info + data))
    sent = ephemeral.public_key().public_bytes_raw()
    agreed = ephemeral.exchange(X25519PublicKey.from_public_bytes(public))
    shared = _expand(_extract(b"", _KEM + b"eae_prk" + agreed), _KEM + b"shared_secret" + sent + public, 32)
    context = b"\x00" + _extract(b"", _SUITE + b"psk_id_hash") + _extract(b"", _SUITE + b"info_hash" + info)
    secret = _extract(shared, _SUITE + b"secret")
    key = _expand(secret, _SUITE + b"key" + context, 32)
    nonce = _expand(secret, _SUITE + b"base_nonce" + context, 12)
    return sent + ChaCha20Poly1305(key).encrypt(nonce, data, None)
