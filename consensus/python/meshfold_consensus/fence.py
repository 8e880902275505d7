"""Fencing, which protects a resource such as a file or a device from former leaders.

A `Fence` stores the highest token that it has accepted and rejects lower ones, across processes and restarts.
A new highest token is on disk before it is accepted.
"""

import contextlib
import fcntl
import threading
import zlib
from collections.abc import Awaitable, Generator
from pathlib import Path
from typing import IO, Final, Protocol

import msgspec

from meshfold_consensus.token import Token
from meshfold_core.errors import ConfigError, Fenced, QueueFull, StoreDamaged
from meshfold_core.files import replace_file
from meshfold_core.formats import Format
from meshfold_core.record_codec import Codec

__all__ = ("Fence", "FencedSink")

#: How many elections one file can store.
ELECTIONS_MAX: Final = 1024
_CHECKSUMMED: Final = Codec("fence.checksummed", list[tuple[str, int]], "json")


class FencedSink(Protocol):
    """A resource that a leader writes to, and that stores the highest fencing token it has accepted."""

    def admit(self, token: Token) -> Awaitable[None] | None:
        """Accept the token. If it is higher than all tokens before it, store it durably first.

        :raises Fenced: if a higher token was accepted before
        """
        ...


class _Versioned(msgspec.Struct, frozen=True, kw_only=True):
    version: int = 1


_VERSION: Final = Codec("fence.version", _Versioned, "json")


class _File(_Versioned, frozen=True, forbid_unknown_fields=True):
    highest: dict[str, int]
    crc: int


_FILE: Final = Codec("fence.file", _File, "json")


def _crc(highest: dict[str, int]) -> int:
    return zlib.crc32(_CHECKSUMMED.encode(sorted(highest.items())))


class Fence:
    """Protects a resource by rejecting the fencing tokens of former leaders.

    The highest accepted token is stored in a file, so it survives restarts, and several processes on one
    machine can share the fence.

    Call `admit` with your token before you write to the resource. To also keep a newer leader from writing at
    the same time, perform the write inside `hold`.
    """

    def __init__(self, path: Path, *, election: str | None = None) -> None:
        """Create a fence that stores its tokens in the file `path`.

        The file and a lock file next to it are created on first use.

        :param election: the name of the election whose leaders may write. With None, the first accepted token
            determines the election until the file is deleted. Set it if other nodes may lead elections of
            their own
        """
        self._path = path
        self._election = election
        self._within = threading.RLock()

    @contextlib.contextmanager
    def _locked(self) -> Generator[dict[str, int]]:
        with self._within:
            try:
                lock: IO[bytes] = self._path.with_suffix(self._path.suffix + ".lock").open("ab")
            except OSError as error:
                raise ConfigError(
                    f"cannot use the fence {self._path}: {error.strerror}",
                    fix="choose a folder that is writable",
                    item=str(self._path),
                ) from error
            with lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                yield self._read()

    def _read(self) -> dict[str, int]:
        try:
            data = self._path.read_bytes()
        except FileNotFoundError:
            return {}
        except OSError as error:
            raise ConfigError(
                f"cannot read the fence {self._path}: {error.strerror}", item=str(self._path)
            ) from error
        try:
            Format.FENCE.check(_VERSION.decode(data).version, self._path)
            content = _FILE.decode(data)
        except msgspec.MsgspecError:
            content = None
        if content is None or content.crc != _crc(content.highest):
            raise StoreDamaged(
                f"the fence {self._path} is damaged, so stale tokens cannot be detected",
                fix="make sure that no former leader is still running, then delete the file",
                path=str(self._path),
                offset=0,
            )
        return content.highest

    def _write(self, highest: dict[str, int]) -> None:
        content = _File(highest, _crc(highest), version=Format.FENCE.version)
        try:
            replace_file(self._path, _FILE.encode(content))
        except OSError as error:
            raise ConfigError(
                f"cannot write the fence {self._path}: {error.strerror}; the token was not accepted",
                fix="free some disk space, or choose another folder",
                item=str(self._path),
            ) from error

    @contextlib.contextmanager
    def hold(self, token: Token) -> Generator[None]:
        """Accept the token, and lock out all other users of this fence until the `with` block ends.

        The token is on disk before the block starts.

        :raises Fenced: if a higher token of this election was already accepted, or the fence protects another
            election
        :raises QueueFull: if the file already contains the maximum number of elections
        :raises StoreDamaged: if the file is damaged
        :raises UnsupportedFormat: if a newer version of Meshfold wrote the file
        :raises ConfigError: if the file cannot be read or written. The token is not accepted in that case
        """
        with self._locked() as highest:
            # The file keeps the order in which elections were first accepted.
            election = self._election or next(iter(highest), token.election)
            if token.election != election:
                raise Fenced(
                    f"the token {token} is for another election than {election},"
                    f" which the fence {self._path} protects",
                    fix=f"use a token of the election {election}, or create a fence with Fence(path,"
                    " election=...)",
                    name=token.election,
                    token=token.number,
                    highest=0,
                )
            known = highest.get(token.election, 0)
            if token.number < known:
                raise Fenced(
                    f"the token {token} is too old: {token.election}:{known} was accepted before",
                    fix="stop acting as leader, and campaign again",
                    name=token.election,
                    token=token.number,
                    highest=known,
                )
            if token.number > known:
                if known == 0 and len(highest) >= ELECTIONS_MAX:
                    raise QueueFull(
                        f"the fence {self._path} already contains {ELECTIONS_MAX} elections,"
                        " which is the maximum",
                        capacity=ELECTIONS_MAX,
                        route="",
                    )
                self._write({**highest, token.election: token.number})
            yield

    def admit(self, token: Token) -> None:
        """Accept the token. It is on disk when this returns. Raises the same errors as `hold`."""
        with self.hold(token):
            pass

    def highest(self, election: str) -> Token | None:
        """Return the highest accepted token of an election, or None.

        Raises the same errors as `hold`, except `Fenced`.
        """
        with self._locked() as highest:
            number = highest.get(election)
        return Token(election, number) if number is not None else None
