"""Per-owner storage quotas for the control state.

Application keys have the form `app/OWNER/...`. All other keys are the mesh's own records (members, grants,
policy and leases), and applications cannot use up their space. An owner's quota shrinks as the total usage of
all owners grows, so some space is always left for the next owner.
"""

from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

from meshfold_consensus.commands import Command, Op
from meshfold_core.errors import TooLarge

__all__ = ("APP_PREFIX", "StorageQuota", "owner_of")

#: Keys of applications begin with this prefix, followed by the name of their owner.
APP_PREFIX: Final = "app/"
#: Limits of one owner while no other owner stores anything.
OWNER_BYTES_MAX: Final = 4 * 1024 * 1024
OWNER_KEYS_MAX: Final = 4096
#: Limits of all owners together.
APPS_BYTES_MAX: Final = 64 * 1024 * 1024
APPS_KEYS_MAX: Final = 262_144


def owner_of(key: str) -> str | None:
    """Return the owner of an application's key, or None for a record of the mesh."""
    if not key.startswith(APP_PREFIX):
        return None
    return key.removeprefix(APP_PREFIX).partition("/")[0]


class StorageQuota:
    """Counts the bytes and keys of each owner, including those of commands that are not applied yet."""

    def __init__(self) -> None:
        self._bytes: Counter[str] = Counter()
        self._keys: Counter[str] = Counter()
        self._all_bytes = 0
        self._all_keys = 0

    def count(self, key: str, size: int, keys: int) -> None:
        """Add `size` bytes and `keys` keys to the owner of `key`. Both may be negative."""
        owner = owner_of(key)
        if owner is None:
            return
        self._bytes[owner] += size
        self._keys[owner] += keys
        self._all_bytes += size
        self._all_keys += keys
        if not self._bytes[owner] and not self._keys[owner]:
            del self._bytes[owner], self._keys[owner]

    def of(self, owner: str) -> tuple[int, int]:
        """Return the bytes and keys of an owner."""
        return self._bytes[owner], self._keys[owner]

    def owners(self) -> dict[str, tuple[int, int]]:
        """Return the bytes and keys of every owner that stores anything, by name."""
        return {owner: self.of(owner) for owner in sorted(self._bytes)}

    @contextmanager
    def room_for(self, command: Command, known_bytes: int | None) -> Generator[None]:
        """Reserve space for a command until it is applied.

        Commands that do not make the state larger are always accepted.
        So are records of the mesh, whose number is limited where they are created.

        :param known_bytes: size of the current value of the key; None if the key does not exist
        :raises TooLarge: if the owner of the key would exceed its limit
        """
        owner = owner_of(command.key)
        size = len(command.value) - (known_bytes or 0)
        keys = int(known_bytes is None)
        size += keys * len(command.key)
        if owner is None or command.op == Op.DELETE or size <= 0:
            yield
            return
        self._check(owner, size, keys)
        self.count(command.key, size, keys)
        try:
            yield
        finally:
            self.count(command.key, -size, -keys)

    def _check(self, owner: str, size: int, keys: int) -> None:
        own_bytes, own_keys = self.of(owner)
        bytes_max = _share(OWNER_BYTES_MAX, self._all_bytes + size, APPS_BYTES_MAX)
        keys_max = _share(OWNER_KEYS_MAX, self._all_keys + keys, APPS_KEYS_MAX)
        if own_bytes + size > bytes_max or own_keys + keys > keys_max:
            raise TooLarge(
                f"{owner} would use {own_bytes + size} of {bytes_max} bytes and {own_keys + keys} of"
                f" {keys_max} keys"
                " in the control log",
                fix=f"delete keys of {owner} that are no longer needed; deleting keys of other owners also"
                " raises the limit"
                " (`meshfold control usage` lists the owners)",
                size_bytes=own_bytes + size,
                limit_bytes=bytes_max,
            )


def _share(most: int, taken: int, room: int) -> int:
    """Return the limit of one owner while all owners together use `taken` of `room`.

    It is `most`, multiplied by the square of the free part. So the limit shrinks, but never to nothing:
    after 100 owners that used their whole limit, the next one can still use 1/50 of `most`.
    """
    free = max(0, room - taken)
    return -(-most * free * free // (room * room))
