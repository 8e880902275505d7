"""Opens the SQLite files of a node, and translates their errors into Meshfold errors."""

import contextlib
import errno
import sqlite3
from collections.abc import Generator
from pathlib import Path
from typing import Final

import msgspec

from meshfold_core.errors import StoreDamaged, StoreUnavailable
from meshfold_core.formats import Format

__all__ = ("connect", "typed_errors", "unavailable")

#: A commit survives a power failure.
_DURABLE: Final = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
PRAGMA fullfsync = ON;
PRAGMA journal_size_limit = 33554432;
"""


def connect(path: Path, form: Format, *, first: str = "", autocommit: bool = False) -> sqlite3.Connection:
    """Open a database, or create one that only this user may read. Call it within `typed_errors`.

    :param form: its format, whose version is the `user_version` of the file
    :param first: settings that have no effect once the file is used
    :param autocommit: whether only `BEGIN` begins a transaction, instead of any change
    :raises UnsupportedFormat: if another version has written it
    """
    # Opening and closing an existing file would release the locks that SQLite holds on it in this process.
    # If it cannot be created, SQLite reports that.
    with contextlib.suppress(OSError):
        path.touch(mode=0o600, exist_ok=False)
    db = sqlite3.connect(path, isolation_level=None if autocommit else "DEFERRED")
    try:
        db.executescript(first)
        ((version,),) = db.execute("PRAGMA user_version").fetchall()
        form.check(version, path)
        db.executescript(_DURABLE)
        if version == 0:
            db.executescript(f"PRAGMA user_version = {form.version}")
    except BaseException:
        db.close()
        raise
    return db


@contextlib.contextmanager
def typed_errors(path: Path, *, if_damaged: str) -> Generator[None]:
    """Translate the errors of SQLite, and of decoding its records, in a block that uses a database.

    :param if_damaged: what the user should do with a damaged file
    :raises StoreUnavailable: if the disk is full or fails
    :raises StoreDamaged: if the file, or a record in it, is damaged
    """
    try:
        yield
    except (sqlite3.Error, msgspec.DecodeError) as error:
        # Among its own errors, SQLite raises the base class only for a file that is corrupt or not a
        # database.
        if isinstance(error, sqlite3.Error) and type(error) not in (
            sqlite3.DatabaseError,
            sqlite3.IntegrityError,
        ):
            raise unavailable(path, error) from None
        raise StoreDamaged(f"{path} is damaged: {error}", fix=if_damaged, path=str(path), offset=0) from None


def unavailable(path: Path, error: sqlite3.Error | OSError) -> StoreUnavailable:
    """Return the error for a database, or a file beside it, whose disk is full or fails."""
    if isinstance(error, OSError):
        full = error.errno in (errno.ENOSPC, errno.EDQUOT)
    else:
        full = getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_FULL
    return StoreUnavailable(
        f"{path} cannot be used: {error}",
        fix="make room, or check the disk",
        path=str(path),
        because="full" if full else "unsure",
    )
