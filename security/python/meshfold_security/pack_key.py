"""Signing and verification of packs.

A pack's signature is Ed25519 over "MP1 pack", a NUL byte, and the SHA-256 of `pack.json`.
"""

import hashlib
import os
import re
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshfold_core.errors import ConfigError, FrameRejected
from meshfold_security.derived_keys import SECRET_BYTES
from meshfold_security.keys import check_random_source, load_secret, save_secret, verify

__all__ = ("PackKey", "is_pack_key", "pack_digest", "signs_pack")

DOMAIN: Final = b"MP1 pack"
PREFIX: Final = "ed25519:"


class PackKey:
    """The private key of an author of packs. Its `repr` shows only the public key.

    :param path: a file that `create` wrote
    :raises ConfigError: if the file is missing, readable by other users, or not a key
    """

    def __init__(self, path: str | Path) -> None:
        self._key = Ed25519PrivateKey.from_private_bytes(load_secret(Path(path)))
        #: the public key, as it is written in `packs.trust`
        self.public = PREFIX + self._key.public_key().public_bytes_raw().hex()

    @classmethod
    def create(cls, path: str | Path) -> PackKey:
        """Generate a key, and write it to a new file with mode 0600.

        :raises ConfigError: if the file exists or cannot be written
        """
        check_random_source()
        try:
            save_secret(Path(path), os.urandom(SECRET_BYTES))
        except OSError as error:
            raise ConfigError(f"cannot create {path}: {error.strerror}", item=str(path)) from None
        return cls(path)

    def sign(self, manifest: bytes) -> str:
        """Return the signature of a `pack.json` in hex."""
        return self._key.sign(DOMAIN + b"\0" + hashlib.sha256(manifest).digest()).hex()

    def __repr__(self) -> str:
        return f"PackKey({self.public})"


def pack_digest(data: bytes) -> str:
    """Return the SHA-256 of a file of a pack in hex."""
    return hashlib.sha256(data).hexdigest()


def is_pack_key(text: str) -> bool:
    """Whether a string has the form of a public key."""
    return re.fullmatch(PREFIX + "[0-9a-f]{64}", text) is not None


def signs_pack(public: str, manifest: bytes, signature: str) -> bool:
    """Whether `signature` is a valid signature of a `pack.json` by this key. All inputs are untrusted."""
    if not is_pack_key(public) or not re.fullmatch("[0-9a-f]{128}", signature):
        return False
    key = bytes.fromhex(public.removeprefix(PREFIX))
    try:
        verify(key, DOMAIN, hashlib.sha256(manifest).digest(), bytes.fromhex(signature))
    except FrameRejected:
        return False
    return True
