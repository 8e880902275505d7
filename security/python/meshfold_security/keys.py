"""The private keys of a node, and strict validation of public keys.

A node has four keys, and each has a single purpose:

- `sign` signs frames and records. It is the identity of the node.
- `wrap` decrypts what other nodes encrypt for this one.
- `channel` authenticates the handshakes of secure channels. It comes from the same file as `wrap`.
- `login` signs the nonce of the NATS server. The server chooses that nonce, so this must not be the identity
  key.
"""

import hashlib
import os
import stat
from functools import lru_cache
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from meshfold_core.errors import ConfigError, FrameRejected
from meshfold_native import SigningKey, VerifyingKey
from meshfold_security.capacity import MESH_MEMBERS_MAX
from meshfold_security.derived_keys import SECRET_BYTES, WrapSecret
from meshfold_security.fork import ForkGuarded

__all__ = (
    "NodeKeys",
    "check_ed25519_public",
    "check_random_source",
    "check_x25519_public",
    "destroy",
    "load_secret",
    "save_secret",
    "tag_of",
    "verify",
)

_P: Final = 2**255 - 19
#: y-coordinates of the eight points of small order on edwards25519 (RFC 8032 curve),
#: and their non-canonical twins.
_SMALL_ORDER_Y: Final = frozenset(
    (
        0,
        1,
        _P - 1,
        int.from_bytes(
            bytes.fromhex("26e8958fc2b227b045c3f489f2ef98f0d5dfac05d3c63339b13802886d53fc05"), "little"
        ),
        int.from_bytes(
            bytes.fromhex("c7176a703d4dd84fba3c0b760d10670f2a2053fa2c39ccc64ec7fd7792ac037a"), "little"
        ),
    )
)
#: u-coordinates of small order on curve25519 (RFC 7748 section 6.1 says to reject an all-zero result).
_SMALL_ORDER_U: Final = frozenset(
    (
        0,
        1,
        325606250916557431795983626356110631294008115727848805560023387167927233504,
        39382357235489614581723060781553021112529911719440698176882885853963445705823,
        _P - 1,
    )
)
#: File name of a new wrapping key, until the old one is overwritten.
WRAP_COMING: Final = "wrap.key.new"


def tag_of(node_pub: bytes) -> bytes:
    """Return a node's 8-byte identifier on the wire, a prefix of the SHA-256 of its public signing key."""
    return hashlib.sha256(node_pub).digest()[:8]


def check_ed25519_public(raw: bytes) -> None:
    """Check an Ed25519 public key.

    Points of small order are rejected, because one signature would be valid for many messages.
    So are non-canonical encodings.

    :raises FrameRejected: with reason `key`
    """
    if len(raw) != 32:
        raise FrameRejected("key", f"an Ed25519 key has 32 bytes, not {len(raw)}")
    y = int.from_bytes(raw, "little") & (2**255 - 1)
    if y >= _P:
        raise FrameRejected("key", "the Ed25519 key is not in its canonical encoding")
    if y in _SMALL_ORDER_Y:
        raise FrameRejected("key", "the Ed25519 key is a point of small order")


def check_x25519_public(raw: bytes) -> None:
    """Check an X25519 public key. Keys that would lead to a predictable shared secret are rejected.

    :raises FrameRejected: with reason `key`
    """
    if len(raw) != 32:
        raise FrameRejected("key", f"an X25519 key has 32 bytes, not {len(raw)}")
    u = int.from_bytes(raw, "little")
    if u >= _P or u in _SMALL_ORDER_U:
        raise FrameRejected(
            "key", "the X25519 key is a point of small order, or not in its canonical encoding"
        )


@lru_cache(MESH_MEMBERS_MAX)
def verifying_key(pub: bytes) -> VerifyingKey:
    """Return a checked public key. Cached, because many frames are signed with the same key."""
    check_ed25519_public(pub)
    return VerifyingKey(pub)


def verify(pub: bytes, domain: bytes, data: bytes, signature: bytes) -> None:
    """Check a signature of `domain || NUL || data`.

    :raises FrameRejected: with reason `sig` if the signature is not valid,
        and `key` if the public key is unusable
    """
    if not verifying_key(pub).holds(signature, domain + b"\0" + data):
        raise FrameRejected("sig", f"the signature for {domain.decode()!r} is not valid")


def save_secret(path: Path, raw: bytes) -> None:
    """Write 32 secret bytes to a new file with mode 0600."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(raw)
        file.flush()
        os.fsync(file.fileno())


def load_secret(path: Path) -> bytes:
    """Read 32 secret bytes from a file.

    :raises ConfigError: if the file is missing, a symbolic link, readable by other users,
        or does not have 32 bytes
    """
    try:
        # Do not block: if the file is a pipe, opening it would wait forever.
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError as error:
        raise ConfigError(f"cannot read the key file {path}: {error.strerror}", item=str(path)) from error
    try:
        mode = os.fstat(descriptor).st_mode
        if not stat.S_ISREG(mode):
            raise ConfigError(f"the key file {path} is not a regular file", item=str(path))
        if mode & 0o077:
            raise ConfigError(
                f"other users can read the key file {path}", fix=f"chmod 600 {path}", item=str(path)
            )
        raw = os.read(descriptor, SECRET_BYTES + 1)
    finally:
        os.close(descriptor)
    if len(raw) != SECRET_BYTES:
        raise ConfigError(f"the key file {path} does not have exactly {SECRET_BYTES} bytes", item=str(path))
    return raw


def destroy(path: Path) -> None:
    """Overwrite a small secret file with random bytes, and remove it. Does nothing if it does not exist."""
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
    except FileNotFoundError:
        return
    with os.fdopen(descriptor, "r+b") as file:
        file.write(os.urandom(os.fstat(file.fileno()).st_size))
        file.flush()
        os.fsync(file.fileno())
    path.unlink(missing_ok=True)


def check_random_source() -> None:
    """Check that the random source of the system is not constant and does not repeat itself.

    :raises ConfigError: if it does
    """
    first = os.urandom(SECRET_BYTES)
    second = os.urandom(SECRET_BYTES)
    if first == second or len(set(first)) < 4 or len(set(second)) < 4:
        raise ConfigError(
            "the random source of this machine repeats itself, so no key was generated",
            fix="repair the random source, or generate the keys on another machine",
            item="random",
        )


def _finish_rotation(directory: Path) -> None:
    """Install a completely written new wrapping key. This also finishes an interrupted rotation."""
    path = directory / "wrap.key"
    coming = directory / WRAP_COMING
    if coming.exists() and coming.stat().st_size == SECRET_BYTES:
        destroy(path)
        coming.rename(path)


class NodeKeys(ForkGuarded):
    """The private keys of a node.

    Its `repr` does not show them, and they are erased in a forked child.
    """

    def __init__(
        self,
        sign: Ed25519PrivateKey,
        wrap: WrapSecret,
        login: Ed25519PrivateKey,
        directory: Path | None = None,
    ) -> None:
        super().__init__()
        self._sign: Ed25519PrivateKey | None = sign
        self._wraps: tuple[WrapSecret, ...] = (wrap,)
        self._signer: SigningKey | None = SigningKey(sign.private_bytes_raw())
        self._login: Ed25519PrivateKey | None = login
        self._directory = directory
        self.node_pub = sign.public_key().public_bytes_raw()
        self.wrap_pub = wrap.wrap_pub
        self.channel_pub = wrap.channel_pub
        self.login_pub = login.public_key().public_bytes_raw()
        self.tag = tag_of(self.node_pub)

    @classmethod
    def generate(cls) -> NodeKeys:
        """Generate new keys.

        :raises ConfigError: if the random source is constant or repeats itself
        """
        check_random_source()
        return cls(Ed25519PrivateKey.generate(), WrapSecret.generate(), Ed25519PrivateKey.generate())

    @classmethod
    def load(cls, directory: Path) -> NodeKeys:
        """Read the keys that `save` wrote.

        :raises ConfigError: if a file is missing, a symbolic link, readable by other users, or not a key
        """
        _finish_rotation(directory)
        return cls(
            Ed25519PrivateKey.from_private_bytes(load_secret(directory / "sign.key")),
            WrapSecret(load_secret(directory / "wrap.key")),
            Ed25519PrivateKey.from_private_bytes(load_secret(directory / "login.key")),
            directory,
        )

    def save(self, directory: Path) -> None:
        """Write each key to a new file with mode 0600."""
        assert self._sign is not None
        assert self._login is not None
        save_secret(directory / "sign.key", self._sign.private_bytes_raw())
        save_secret(directory / "wrap.key", self._wraps[0].raw)
        save_secret(directory / "login.key", self._login.private_bytes_raw())
        self._directory = directory

    @property
    def wrap_privates(self) -> tuple[X25519PrivateKey, ...]:
        """The wrapping keys, newest first. The previous one is kept in memory only, until `drop_old_wrap`."""
        self.check_fork()
        return tuple(secret.wrap_private for secret in self._wraps)

    @property
    def channel_privates(self) -> tuple[X25519PrivateKey, ...]:
        """The channel keys that belong to `wrap_privates`."""
        self.check_fork()
        return tuple(secret.channel_private for secret in self._wraps)

    def rotate_wrap(self) -> None:
        """Generate a new wrapping key and channel key, and overwrite the file of the old ones.

        After that, key packets that an attacker recorded earlier can no longer be decrypted.
        """
        self.check_fork()
        fresh = WrapSecret.generate()
        if self._directory is not None:
            coming = self._directory / WRAP_COMING
            coming.unlink(missing_ok=True)
            save_secret(coming, fresh.raw)
            _finish_rotation(self._directory)
        self._wraps = (fresh, *self._wraps[:1])
        self.wrap_pub = fresh.wrap_pub
        self.channel_pub = fresh.channel_pub

    def drop_old_wrap(self) -> None:
        """Erase the previous wrapping key.

        Call this when messages that were encrypted with it have arrived.
        """
        self._wraps = self._wraps[:1]

    def sign(self, domain: bytes, data: bytes) -> bytes:
        """Sign `domain || NUL || data`. The identity key never signs anything without a domain.

        :raises KeyMissing: in a forked child
        """
        return self.frame_signer.sign(domain + b"\0" + data)

    @property
    def frame_signer(self) -> SigningKey:
        """The signer for frames. It adds the domain of frames by itself.

        :raises KeyMissing: in a forked child
        """
        self.check_fork()
        assert self._signer is not None
        return self._signer

    def own_key(self, purpose: bytes) -> bytes:
        """Derive a key for data that this node encrypts for itself.

        The key is stable for as long as the node keeps its identity key.

        :raises KeyMissing: in a forked child
        """
        self.check_fork()
        assert self._sign is not None
        return HKDF(SHA256(), SECRET_BYTES, b"MF1 own key", purpose).derive(self._sign.private_bytes_raw())

    def login_sign(self, nonce: bytes) -> bytes:
        """Sign the nonce of a NATS server.

        :raises KeyMissing: in a forked child
        """
        self.check_fork()
        assert self._login is not None
        return self._login.sign(nonce)

    def erase(self) -> None:
        """Erase the private keys."""
        self._sign = self._signer = self._login = None
        self._wraps = ()

    def __repr__(self) -> str:
        return "NodeKeys(REDACTED)"
