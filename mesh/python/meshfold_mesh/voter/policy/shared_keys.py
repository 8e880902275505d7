"""The keys that every voter holds, and how a voter verifies that it has them.

The control log stores the digest of each key as `keys/NAME`, never the key itself. Voters send keys to each
other in encrypted messages.

Invariants: a key is listed in the log only after a majority of the voters has it on disk, and is used only
after that. The next leader is backed by a majority, so it finds every key that was ever used. A received key
is stored only if its digest matches.
"""

import hashlib
from collections.abc import Iterable, Mapping
from typing import Final

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import FrameRejected
from meshfold_core.ports.control_log import Versioned
from meshfold_security import Epochs, KeyStore
from meshfold_security.key_store import MEMBERS_KEPT

__all__ = ("PREFIX", "SharedKeys", "digest_of")

PREFIX: Final = "keys/"


def digest_of(name: str, key: bytes) -> bytes:
    """The digest of a key in the log."""
    return hashlib.sha256(b"MF1 voters' key\0" + name.encode() + b"\0" + key).digest()


def shredded_names(epochs: Epochs) -> frozenset[str]:
    """Names of the keys that were shredded. No voter has them any more."""
    return frozenset(
        f"outside/{key_class}/{rotation.epoch}/{'.'.join(rotation.path)}"
        for rotation in epochs.rotations
        if rotation.shredded
        for key_class in "mdx"
    )


class SharedKeys:
    """Compares the key store of one voter with the digests in the log."""

    def __init__(self, store: KeyStore, log: RaftLog) -> None:
        self._store = store
        self._log = log

    @staticmethod
    def read(saved: Mapping[str, Versioned], epochs: Epochs) -> dict[str, bytes]:
        """The digests in a snapshot of the log by name, without those of shredded keys."""
        gone = shredded_names(epochs)
        digests = {key.removeprefix(PREFIX): entry.value for key, entry in saved.items()}
        return {name: value for name, value in digests.items() if name not in gone}

    def applied(self, epochs: Epochs) -> dict[str, bytes]:
        """The digests by name, as far as this voter has applied the log. The newest may be missing."""
        return self.read(self._log.state.snapshot(PREFIX), epochs)

    def held(self) -> dict[str, bytes]:
        """The digests of the keys in the store, by name."""
        return {name: digest_of(name, key) for name, key in self._store.export_keys().items()}

    def missing(self, wanted: Mapping[str, bytes]) -> dict[str, bytes]:
        """The wanted digests that no key in the store has.

        A members' key that newer ones have evicted from the store does not count as missing. The log still
        lists it if the leader failed while it replaced that key.
        """
        held = self.held()
        epochs = [members_key[0] for members_key in self._store.members()]
        oldest = epochs[0] if len(epochs) >= MEMBERS_KEPT else 0
        return {
            name: value
            for name, value in wanted.items()
            if held.get(name) != value
            and not (name.startswith("members/") and int(name.split("/")[1]) < oldest)
        }

    def give(self, names: Iterable[str]) -> dict[str, bytes]:
        """The keys with these names, as far as they are in the store."""
        stock = self._store.export_keys()
        return {name: stock[name] for name in names if name in stock}

    def take(self, wanted: Mapping[str, bytes], given: Mapping[str, bytes]) -> None:
        """Store keys from another voter. They are on disk on return.

        :raises FrameRejected: with reason `commit` if a key does not match its digest;
            those before it are stored
        """
        for name, key in given.items():
            if wanted.get(name) != digest_of(name, key):
                raise FrameRejected("commit", f"a key that does not match the log: {name[:80]}")
            self._store.adopt(name, key)

    async def record(self) -> None:
        """Write the digests of new keys to the log, and delete those of keys that are gone.

        Raises the control log's errors.
        """
        noted = await self._log.snapshot(PREFIX)
        held = self.held()
        puts = [
            self._log.put(PREFIX + name, value)
            for name, value in held.items()
            if (known := noted.get(PREFIX + name)) is None or known.value != value
        ]
        deletes = [self._log.delete(key) for key in noted if key.removeprefix(PREFIX) not in held]
        await all_of([*puts, *deletes])
