"""Storage for the secret keys of a voter.

A `KeyStore` holds the root keys of the key tree, the members' keys, the keys of shreddable routes, and all
enrolment keys after the first.

On disk, each key has its own file with mode 0600. The key of a shreddable route is encrypted with a file key
that is stored in a separate file, so overwriting those 32 bytes makes the route's key unrecoverable.
Shredding does not reach earlier copies of the disk (docs/concepts/security.md).
"""

import hashlib
import os
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from meshfold_core.errors import FrameRejected, KeyMissing, WiringError
from meshfold_core.files import sync_path
from meshfold_core.model.address import Address
from meshfold_security.fork import ForkGuarded
from meshfold_security.keys import check_random_source, destroy, load_secret, save_secret

__all__ = ("CLASSES", "KeyStore")

#: The classes of keys: m for metadata, d for payload, x for debug.
CLASSES: Final = ("m", "d", "x")
MEMBERS_KEPT: Final = 2
EPOCH_MAX: Final = 65_535
OutsideSlot = tuple[str, tuple[str, ...], int]


class KeyStore(ForkGuarded):
    """Stores keys in memory, and also on disk if it has a folder. Its `repr` does not show them."""

    def __init__(self, folder: Path | None = None) -> None:
        super().__init__()
        #: The folder of the keys, or None if they are only in memory.
        self.folder = folder
        self._roots: dict[tuple[str, int], bytes] = {}
        self._members: list[tuple[int, int, bytes]] = []
        self._outside: dict[OutsideSlot, bytes] = {}
        self._enrol: dict[int, bytes] = {}

    @classmethod
    def generate(cls, folder: Path | None = None) -> KeyStore:
        """Create a store with new root keys and a new members' key.

        If `folder` is given, it must not exist.
        """
        check_random_source()
        if folder is not None:
            folder.mkdir(mode=0o700, parents=True)
        store = cls(folder)
        store.generate_root_keys(0)
        store.generate_members_key(0, 0)
        return store

    @classmethod
    def empty(cls, folder: Path) -> KeyStore:
        """Create a store without keys in a new folder. Other voters send the keys."""
        folder.mkdir(mode=0o700, parents=True)
        return cls(folder)

    @classmethod
    def load(cls, folder: Path) -> KeyStore:
        """Read the keys in `folder`.

        :raises ConfigError: if a file is readable by other users, or is not a key
        """
        store = cls(folder)
        for path in folder.glob("*.key"):
            if path.stat().st_size == 0:
                # A crash or a full disk interrupted its creation, so this voter never confirmed the key.
                path.unlink()
        for path in sorted(folder.glob("root-*.key")):
            _, key_class, epoch = path.stem.split("-")
            store._roots[key_class, int(epoch)] = load_secret(path)
        for path in sorted(folder.glob("members-*.key")):
            _, epoch, activate_ms = path.stem.split("-")
            store._members.append((int(epoch), int(activate_ms), load_secret(path)))
        store._members.sort()
        for path in sorted(folder.glob("enrol-*.key")):
            store._enrol[int(path.stem.removeprefix("enrol-"))] = load_secret(path)
        for path in sorted(folder.glob("outside-*.box")):
            store._load_outside(path)
        return store

    def _load_outside(self, path: Path) -> None:
        key_class, epoch, *tokens = path.with_suffix(".name").read_text().split("\n")
        file_key = path.with_suffix(".key")
        if file_key.exists():
            raw = path.read_bytes()
            key = ChaCha20Poly1305(load_secret(file_key)).decrypt(raw[:12], raw[12:], path.stem.encode())
            self._outside[key_class, tuple(tokens), int(epoch)] = key

    def generate_root_keys(self, epoch: int) -> None:
        """Generate the root keys of an epoch that do not exist yet.

        They are random, not derived from earlier ones.
        """
        for key_class in CLASSES:
            if (key_class, epoch) not in self._roots:
                self._keep_root(key_class, epoch, os.urandom(32))

    def _keep_root(self, key_class: str, epoch: int, key: bytes) -> None:
        if self.folder is not None:
            path = self.folder / f"root-{key_class}-{epoch}.key"
            destroy(path)
            save_secret(path, key)
        self._roots[key_class, epoch] = key

    def has_root(self, epoch: int) -> bool:
        """Return whether the store has the root keys of an epoch."""
        return all((key_class, epoch) in self._roots for key_class in CLASSES)

    def root(self, key_class: str, epoch: int) -> bytes:
        """Return the root key of a class and an epoch.

        :raises KeyMissing: if the store does not have it
        """
        self.check_fork()
        key = self._roots.get((key_class, epoch))
        if key is None:
            raise KeyMissing(f"this voter has no root key of epoch {epoch}", key_class=key_class)
        return key

    def generate_members_key(self, epoch: int, activate_ms: int) -> None:
        """Generate a new members' key.

        The previous one is kept for the time of the overlap, and older ones are erased.
        """
        self._keep_members(epoch, activate_ms, os.urandom(32))

    def _keep_members(self, epoch: int, activate_ms: int, key: bytes) -> None:
        if self.folder is not None:
            path = self.folder / f"members-{epoch}-{activate_ms}.key"
            destroy(path)
            save_secret(path, key)
        others = [member_key for member_key in self._members if member_key[0] != epoch]
        kept = sorted([*others, (epoch, activate_ms, key)])[-MEMBERS_KEPT:]
        for old_epoch, old_ms, _ in (*self._members, (epoch, activate_ms, key)):
            gone = all((old_epoch, old_ms) != member_key[:2] for member_key in kept)
            if gone and self.folder is not None:
                destroy(self.folder / f"members-{old_epoch}-{old_ms}.key")
        self._members = kept

    def members(self) -> list[tuple[int, int, bytes]]:
        """Return the members' keys as (epoch, begin in ms since 1970, key), oldest first."""
        return list(self._members)

    def generate_enrol_key(self) -> int:
        """Generate an enrol key, and return its id.

        The id is random, so a key of a failed attempt is never used later.
        """
        key_id = 1 + int.from_bytes(os.urandom(7))
        self._keep_enrol(key_id, os.urandom(32))
        return key_id

    def _keep_enrol(self, key_id: int, key: bytes) -> None:
        if self.folder is not None:
            path = self.folder / f"enrol-{key_id}.key"
            destroy(path)
            save_secret(path, key)
        self._enrol[key_id] = key

    def enrol_keys(self) -> dict[int, bytes]:
        """Return the enrol keys by their ids.

        They are never erased, because each site link keeps using the key with which it was created.
        """
        self.check_fork()
        return dict(self._enrol)

    @staticmethod
    def _name(key_class: str, tokens: tuple[str, ...], epoch: int) -> str:
        digest = hashlib.sha256("\n".join((key_class, *tokens)).encode()).hexdigest()[:32]
        return f"outside-{digest}-{epoch}"

    def generate_shreddable_keys(self, tokens: tuple[str, ...], epoch: int) -> None:
        """Generate the keys of a shreddable route for an epoch, if they do not exist yet."""
        for key_class in CLASSES:
            if not self.holds_outside(key_class, tokens, epoch):
                self._keep_outside(key_class, tokens, epoch, os.urandom(32))

    def _keep_outside(self, key_class: str, tokens: tuple[str, ...], epoch: int, key: bytes) -> None:
        if self.folder is not None:
            stem = self._name(key_class, tokens, epoch)
            file_key = os.urandom(32)
            nonce = os.urandom(12)
            destroy(self.folder / f"{stem}.key")
            _write(self.folder / f"{stem}.name", "\n".join((key_class, str(epoch), *tokens)).encode())
            sealed = ChaCha20Poly1305(file_key).encrypt(nonce, key, stem.encode())
            _write(self.folder / f"{stem}.box", nonce + sealed)
            save_secret(self.folder / f"{stem}.key", file_key)
        self._outside[key_class, tokens, epoch] = key

    def holds_outside(self, key_class: str, tokens: tuple[str, ...], epoch: int) -> bool:
        """Return whether the store has the key of a shreddable route."""
        return (key_class, tokens, epoch) in self._outside

    def outside(self, key_class: str, tokens: tuple[str, ...], epoch: int) -> bytes:
        """Return the key of a shreddable route.

        :raises KeyMissing: if it was shredded
        """
        self.check_fork()
        key = self._outside.get((key_class, tokens, epoch))
        if key is None:
            raise KeyMissing(
                f"the keys of {'/'.join(tokens[2:5])} for epoch {epoch} were shredded", key_class=key_class
            )
        return key

    def shred(self, tokens: tuple[str, ...], epoch: int) -> bool:
        """Destroy the keys of a shreddable route for an epoch. Returns False if they did not exist.

        :raises OSError: if a file could not be overwritten. The keys still exist then; call this again
        """
        if self.folder is not None:
            for key_class in CLASSES:
                stem = self._name(key_class, tokens, epoch)
                for suffix in (".key", ".box", ".name"):
                    destroy(self.folder / f"{stem}{suffix}")
        gone = [self._outside.pop((key_class, tokens, epoch), None) for key_class in CLASSES]
        return any(key is not None for key in gone)

    def export_keys(self) -> dict[str, bytes]:
        """Return all keys by name. The names are the same at all voters.

        They are `root/CLASS/EPOCH`, `members/EPOCH/FROM`, `enrol/ID` and `outside/CLASS/EPOCH/ADDRESS`.
        """
        self.check_fork()
        # Copy the dictionaries, because other threads add and erase keys.
        by_name = {f"root/{key_class}/{epoch}": key for (key_class, epoch), key in dict(self._roots).items()}
        by_name |= {f"members/{epoch}/{from_ms}": key for epoch, from_ms, key in self._members}
        by_name |= {f"enrol/{key_id}": key for key_id, key in self.enrol_keys().items()}
        for (key_class, tokens, epoch), key in dict(self._outside).items():
            by_name[f"outside/{key_class}/{epoch}/{'.'.join(tokens)}"] = key
        return by_name

    def adopt(self, name: str, key: bytes) -> None:
        """Store a key from another voter.

        It replaces a key with the same name, and is on disk when this returns.

        :param name: a name as in `export_keys`
        :raises FrameRejected: with reason `format` if the name or the key is not valid
        """
        kind, *rest = name.split("/")
        try:
            if len(key) != 32:
                raise ValueError(f"{len(key)} bytes")
            if kind == "members" and len(rest) == 2:
                self._keep_members(_number(rest[0], EPOCH_MAX), _number(rest[1], 2**63), key)
            elif kind == "enrol" and len(rest) == 1:
                self._keep_enrol(_number(rest[0], 2**63), key)
            elif kind == "root" and len(rest) == 2 and rest[0] in CLASSES:
                self._keep_root(rest[0], _number(rest[1], EPOCH_MAX), key)
            elif kind == "outside" and len(rest) == 3 and rest[0] in CLASSES:
                address = Address.parse(rest[2])
                if address.text != rest[2]:
                    raise ValueError("the address is not in its normal form")
                self._keep_outside(rest[0], address.tokens, _number(rest[1], EPOCH_MAX), key)
            else:
                raise ValueError("unknown kind of key")
        except (ValueError, WiringError) as error:
            raise FrameRejected("format", f"cannot store the key named {name[:80]!r}: {error}") from None
        if self.folder is not None:
            sync_path(self.folder)

    def erase(self) -> None:
        """Erase every key in memory."""
        self._roots.clear()
        self._members.clear()
        self._outside.clear()
        self._enrol.clear()

    def __repr__(self) -> str:
        return "KeyStore(REDACTED)"


def _number(text: str, most: int) -> int:
    """Parse a decimal number without leading zeros.

    :raises ValueError: if it is not one, or is larger than `most`
    """
    if not text.isdecimal() or str(int(text)) != text or int(text) > most:
        raise ValueError(f"{text[:24]!r} is not a valid number")
    return int(text)


def _write(path: Path, data: bytes) -> None:
    """Write a file. It is on disk when this returns."""
    path.write_bytes(data)
    sync_path(path)
