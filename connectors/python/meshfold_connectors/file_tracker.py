"""Finds the files of a source, and recognizes each again after a rename, a copy or a truncation.

A file is identified by what has been read of it, because names and inodes are reused. A position holds
digests of the start of the file and of the bytes before its offset. It applies to the file with the same
inode if both still match, and otherwise to a new file that has the same content. Unless the file was seen to
grow, all bytes before the offset are compared, by their checksums. A shorter file with the same name and the
same first lines is being written again, and is not read until it has reached the offset.

Invariant: reading continues at an offset only while the bytes before it are unchanged.
"""

import contextlib
import fnmatch
import hashlib
import itertools
import os
import re
import stat
import zlib
from collections.abc import Generator, Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import BinaryIO, Final, NamedTuple

import msgspec

from meshfold_core.errors import ConfigError
from meshfold_core.folder import Folder, open_to_read

__all__ = (
    "ENDING_SPAN",
    "FilePosition",
    "FileTracker",
    "SavedFiles",
    "SavedFilesOfLevel4",
    "ending_of",
    "identity_of",
)

FILES_MAX: Final = 4096
#: The bytes that a digest covers, apart from the header of a CSV file.
DIGEST_SPAN: Final = 1024
#: Rows are recognized in another file by the last lines, with at least and at most this many bytes.
ENDING_BYTES_MIN: Final = 128
ENDING_SPAN: Final = 4096
#: The first lines of a file that have a checksum, and the bytes within which they must end.
LINES_MAX: Final = 32
LINES_SPAN: Final = 64 * 1024
CHECKSUM_BYTES: Final = 2
#: All that was read of a file has at most this many checksums, and one for its end.
SECTIONS_MAX: Final = 16
#: They cover this much of a file, so that comparing them takes less than a second.
COMPARED_BYTES_MAX: Final = 256 << 20
#: Files with fewer lines can be equal by chance.
DISTINCT_LINES: Final = 3
#: The positions of this many removed files are kept, in case they are uploaded again.
REMOVED_MAX: Final = 64
#: For how many seconds a file that has disappeared or shrunk may return with its content.
GRACE_S: Final = 3.0
#: What rotation appends to a name: a number or a date.
_ROTATED: Final = re.compile(r"[-._]\d[-._T\d]*")
_LINE_END: Final = re.compile(rb"[\r\n]+")
_COMPRESSED: Final = (".gz", ".bz2", ".xz", ".zst", ".zip")


class _PositionOfLevel4(msgspec.Struct, array_like=True):
    #: relative to the folder
    name: str
    inode: int
    offset: int = 0
    #: its size and modification time when it was last seen
    size: int = 0
    changed_ns: int = 0
    head_size: int = 0
    head: bytes = b""
    tail: bytes = b""
    #: the size of its header
    rows_at: int = 0
    #: for each of its first lines, a checksum of the file up to there
    lines: bytes = b""
    #: a digest of the last bytes that were read of it, and of the file that it has replaced
    ending: bytes = b""
    replaced_ending: bytes = b""


class FilePosition(_PositionOfLevel4, array_like=True):
    """How far a file has been read."""

    #: offsets with the checksum of all bytes before each.
    checksums: list[tuple[int, int]] = []

    def has_same_sections(self, file: BinaryIO, size: int) -> bool:
        """Return whether a file has the checksums that lie within a size. This reads all of those bytes."""
        start = checksum = 0
        for end, expected in self.checksums:
            if end > size:
                break
            checksum = _checksum(file, start, end, checksum)
            if checksum != expected:
                return False
            start = end
        return True

    def _checksums_at(self, file: BinaryIO, offset: int) -> list[tuple[int, int]]:
        offset = min(offset, COMPARED_BYTES_MAX)
        section = max(DIGEST_SPAN, 1 << (offset // SECTIONS_MAX).bit_length())
        known = [entry for entry in self.checksums if entry[0] <= offset]
        start, checksum = known[-1] if known else (0, 0)
        checksums = [entry for entry in known if not entry[0] % section and entry[0] < offset]
        for end in (*range(start - start % section + section, offset, section), offset):
            checksum = _checksum(file, start, end, checksum)
            checksums.append((end, checksum))
            start = end
        return checksums

    @property
    def is_distinct(self) -> bool:
        """Whether a file with the same name and content is the same file."""
        return len(self.lines) >= DISTINCT_LINES * CHECKSUM_BYTES

    def is_incomplete_in(self, file: BinaryIO, size: int) -> bool:
        """Return whether a file has only a first part of what has been read, as far as the digests show."""

        def reaches(offset: int) -> bool:
            # Some uploads set the size of the file first, which fills it with zeros.
            return size >= offset and any(
                any(os.pread(file.fileno(), 2, max(0, end - 2))) for end in (offset, size)
            )

        if (
            not self.offset
            or reaches(self.offset)
            or (reaches(self.head_size) and not self.has_same_head(file))
        ):
            return False
        lines = _line_checksums(file, self.offset)
        if lines == self.lines and len(lines) < LINES_MAX * CHECKSUM_BYTES and self.offset <= self.head_size:
            # Only a last line without an end is left, which has no checksum.
            return False
        return self.lines.startswith(lines) and self.has_same_sections(file, size if reaches(size) else 0)

    def has_same_head(self, file: BinaryIO) -> bool:
        """Return whether a file begins as this one did."""
        return not self.offset or _digest(file, 0, self.head_size) == self.head

    def continues_in(self, file: BinaryIO) -> bool:
        """Return whether a file has the content that has been read."""
        return not self.offset or (self.has_same_head(file) and _tail(file, self.offset) == self.tail)

    def is_in(self, file: BinaryIO) -> bool:
        """Like `continues_in`, but compare all bytes."""
        return self.continues_in(file) and self.has_same_sections(file, self.offset)

    def at(self, file: BinaryIO, offset: int, rows_at: int) -> FilePosition:
        """Return the position at another offset."""
        head_size = min(offset, rows_at + DIGEST_SPAN)
        start = max(0, offset - ENDING_SPAN)
        has_ending = offset - rows_at >= ENDING_BYTES_MIN
        return msgspec.structs.replace(
            self,
            offset=offset,
            size=max(self.size, offset),
            head_size=head_size,
            head=_digest(file, 0, head_size),
            tail=_tail(file, offset),
            rows_at=rows_at,
            lines=_line_checksums(file, offset),
            ending=ending_of(os.pread(file.fileno(), offset - start, start)) if has_ending else b"",
            checksums=self._checksums_at(file, offset),
        )


def ending_of(data: bytes) -> bytes:
    """Return the digest of the last rows of some data."""
    start = max(data.rfind(b"\n", 0, -ENDING_BYTES_MIN), data.rfind(b"\r", 0, -ENDING_BYTES_MIN))
    return hashlib.blake2s(data[start + 1 :], digest_size=12).digest()


def identity_of(name: str, pattern: Sequence[str], file: BinaryIO, rows_at: int) -> str:
    """Return what a file has in common with its copy on another machine, also after a rotation."""
    names = (
        own for own in (name, *_originals(name)) if fnmatch.fnmatchcase(PurePosixPath(own).name, pattern[-1])
    )
    first_row = _LINE_END.split(os.pread(file.fileno(), DIGEST_SPAN, rows_at), 1)[0]
    return f"{next(names, name)} {zlib.crc32(first_row)}"


def _digest(file: BinaryIO, start: int, end: int) -> bytes:
    return hashlib.blake2s(os.pread(file.fileno(), end - start, start), digest_size=12).digest()


def _checksum(file: BinaryIO, start: int, end: int, before: int) -> int:
    for at in range(start, end, 1 << 20):
        before = zlib.crc32(os.pread(file.fileno(), min(1 << 20, end - at), at), before)
    return before


def _line_checksums(file: BinaryIO, offset: int) -> bytes:
    data = os.pread(file.fileno(), min(offset, LINES_SPAN), 0)
    ends = itertools.islice(_LINE_END.finditer(data), LINES_MAX)
    return b"".join(zlib.crc32(data[: end.start()]).to_bytes(4)[:CHECKSUM_BYTES] for end in ends)


def _tail(file: BinaryIO, offset: int) -> bytes:
    return _digest(file, max(0, offset - DIGEST_SPAN), offset)


class SavedFiles(msgspec.Struct, array_like=True):
    """The offset of a source."""

    #: when it first ran. Files that were rotated earlier are not read
    started_ns: int
    #: the file system of the folder
    device: int = 0
    positions: list[FilePosition] = []
    #: those whose files have disappeared or changed a moment ago, or are being written again
    lost: list[FilePosition] = []
    #: those whose files were removed or emptied earlier, oldest first
    removed: list[FilePosition] = []


class SavedFilesOfLevel4(msgspec.Struct, array_like=True):
    """`SavedFiles` without checksums."""

    started_ns: int
    device: int = 0
    positions: list[_PositionOfLevel4] = []
    lost: list[_PositionOfLevel4] = []
    removed: list[_PositionOfLevel4] = []


class _Entry(NamedTuple):
    status: os.stat_result
    #: whether the pattern matches its name, or else the name that it had before a rotation
    matches: bool
    is_rotated: bool


class FileTracker:
    """The files of one connection. Its methods block, and raise `OSError`.

    :param pattern: the pattern of each level of a name
    :param has_times: whether rows have their own times, so that not even one is equal to another by chance
    """

    def __init__(self, pattern: Sequence[str], saved: SavedFiles, now_s: float, *, has_times: bool) -> None:
        self._pattern = pattern
        self._distinct_rows = 1 if has_times else DISTINCT_LINES
        self._saved = saved
        #: by name, with the least recently modified first
        self.positions = {position.name: position for position in saved.positions}
        #: the positions without a file, and until when they are kept
        self._lost = [(position, now_s + GRACE_S) for position in saved.lost]
        self._removed = {position.name: position for position in saved.removed}
        #: by name: the version of a file that has some of its earlier rows again, and since when it has that
        self.incomplete: dict[str, tuple[object, float]] = {}
        self._now_incomplete: dict[str, FilePosition] = {}
        #: the last file of which rows have probably been read twice
        self.repeated = ""
        #: why the last scan has begun a file again that has the first rows of its predecessor
        self._replaced = ""
        #: by name: the inode, size and modification time with which it was last verified
        self.versions: dict[str, tuple[int, int, int]] = {}
        #: the positions that were lost while the source did not run
        self._lost_offline: list[FilePosition] | None = None
        #: by name: why it cannot be read
        self.unreadable: dict[str, str] = {}
        #: by name: when each compressed file was modified
        self._compressed: dict[str, int] = {}

    def saved(self) -> SavedFiles:
        """Return the positions to save."""
        lost = [position for position, _ in self._lost]
        return SavedFiles(
            self._saved.started_ns,
            self._saved.device,
            [*self.positions.values()],
            lost,
            [*self._removed.values()],
        )

    def endings(self) -> set[bytes]:
        """Return the `ending` of all known files."""
        saved = self.saved()
        return {position.ending for position in (*saved.positions, *saved.lost, *saved.removed)} - {b""}

    def scan(self, root: Path, now_s: float) -> str:
        """Update `positions`. Return why rows may be missing, or an empty string."""
        listing = self._list(root)
        self.unreadable = {}
        self._now_incomplete = {}
        self._replaced = ""
        lost_until = {id(position): until_s for position, until_s in self._lost}
        kept, lost = self._by_inode(root, listing)
        lost += (position for position, _ in self._lost)
        names = sorted(
            listing, key=lambda name: (listing[name].status.st_mtime_ns, listing[name].matches, name)
        )
        for name in names:
            if name not in kept and (listing[name].matches or listing[name].is_rotated):
                with self._trying(name), open_to_read(root / name) as file:
                    if (new := self._position_of(name, listing, file, kept, lost)) is not None:
                        kept[name] = new
        if len(kept) > FILES_MAX:
            what = f"more than {FILES_MAX} files match"
            raise ConfigError(what, fix="remove or move the files that have been read", item="pattern")
        self.positions = {}
        for name in filter(kept.__contains__, names):
            status = listing[name].status
            self.positions[name] = msgspec.structs.replace(
                kept[name], name=name, inode=status.st_ino, size=status.st_size, changed_ns=status.st_mtime_ns
            )
        self.versions = {name: _version(listing[name].status) for name in kept if name not in self.unreadable}
        if self._lost_offline is None:
            self._lost_offline = [position for position in lost if position.name in listing]
        for position in self._now_incomplete.values():
            lost_until.pop(id(position), None)
        self._lost = [(position, lost_until.get(id(position), now_s + GRACE_S)) for position in lost]
        self._track_uploads(listing, now_s)
        return self._forget_lost(root, now_s) or self._replaced

    def _track_uploads(self, listing: dict[str, _Entry], now_s: float) -> None:
        """Update the files that are being written again, and those that may be later."""
        earlier = self.incomplete
        self.incomplete = {}
        for name in self._now_incomplete:
            version = _version(listing[name].status)
            is_unchanged = name in earlier and earlier[name][0] == version
            self.incomplete[name] = earlier[name] if is_unchanged else (version, now_s)
        for position, until_s in self._lost:
            if until_s <= now_s and position.is_distinct:
                self._removed[position.name] = position
        absent = [name for name in self._removed if name not in listing]
        for name in (*absent[:-REMOVED_MAX], *self._removed.keys() & self.positions.keys()):
            del self._removed[name]

    def _by_inode(
        self, root: Path, listing: dict[str, _Entry]
    ) -> tuple[dict[str, FilePosition], list[FilePosition]]:
        """Return the positions whose files still have their inode, by their new names, and the others."""
        names = {entry.status.st_ino: name for name, entry in listing.items()}
        kept: dict[str, FilePosition] = {}
        lost: list[FilePosition] = []
        for position in self.positions.values():
            is_there = position.name in listing and listing[position.name].status.st_ino == position.inode
            name = position.name if is_there else names.get(position.inode)
            if (
                name is None
                or name in kept
                or not self._continues(root, name, listing[name].status, position)
            ):
                lost += [position] if position.size else []
            elif position.size or listing[name].matches or listing[name].is_rotated:
                kept[name] = position
        return kept, lost

    def _forget_lost(self, root: Path, now_s: float) -> str:
        over = [position for position, until_s in self._lost if until_s <= now_s]
        self._lost = [(position, until_s) for position, until_s in self._lost if until_s > now_s]
        for position in over:
            if position.size > position.offset:
                unread = position.size - position.offset
                return f"{position.name} was removed or truncated before its last {unread} bytes were read"
            if position in (self._lost_offline or ()):
                return f"{position.name} was replaced or truncated while the source did not run"
            if self._was_compressed_early(root, position):
                return f"{position.name} was compressed before its last rows were read"
        return ""

    def _was_compressed_early(self, root: Path, position: FilePosition) -> bool:
        """Return whether a compressed file may have rows of a lost file that have not been read."""
        own = {position.name, *_originals(position.name)}
        for name, changed_ns in self._compressed.items():
            stem = name.rpartition(".")[0]
            if changed_ns <= position.changed_ns or own.isdisjoint((stem, *_originals(stem))):
                continue
            with contextlib.suppress(OSError), open_to_read(root / name) as file:
                # A gzip file ends with the size of its content (RFC 1952).
                file.seek(-4, os.SEEK_END)
                if name.endswith(".gz") and int.from_bytes(file.read(4), "little") <= position.offset % 2**32:
                    continue
            return True
        return False

    @contextlib.contextmanager
    def _trying(self, name: str) -> Generator[None]:
        try:
            yield
        except OSError as error:
            self.unreadable[name] = "" if isinstance(error, FileNotFoundError) else str(error.strerror)

    def _continues(self, root: Path, name: str, status: os.stat_result, position: FilePosition) -> bool:
        if self.versions.get(name) == _version(status):
            return True
        # A new file can get the inode of a removed one, and have the same content.
        if (
            name != position.name
            and status.st_size == position.size
            and status.st_mtime_ns != position.changed_ns
        ):
            return False
        with self._trying(name), open_to_read(root / name) as file:
            has_grown = name in self.versions and status.st_size > position.size
            is_untouched = (status.st_size, status.st_mtime_ns) == (position.size, position.changed_ns)
            return position.continues_in(file) if has_grown or is_untouched else position.is_in(file)
        # It keeps its position until it can be checked.
        return True

    def _position_of(
        self,
        name: str,
        listing: dict[str, _Entry],
        file: BinaryIO,
        kept: dict[str, FilePosition],
        lost: list[FilePosition],
    ) -> FilePosition | None:
        """Return where to start in a file that has no position, or None if it must not be read for now."""
        entry = listing[name]
        size = entry.status.st_size
        for position in sorted(lost, key=lambda position: -position.offset):
            is_copy = position.name in _originals(name)
            # Two small files can have the same content by chance.
            is_related = is_copy or name == position.name or position.offset > DIGEST_SPAN
            if not is_related or not position.has_same_head(file):
                continue
            if position.is_in(file):
                lost.remove(position)
                return position
            if is_copy and size < position.offset:
                # The last rows were read after the copy was made.
                lost.remove(position)
                return position.at(file, size, position.rows_at)
        removed = self._removed.get(name)
        if removed is not None and removed.is_in(file):
            return removed
        earlier = next((position for position in lost if position.name == name and position.offset), removed)
        if earlier is not None and earlier.is_incomplete_in(file, size):
            if size > earlier.rows_at:
                self._now_incomplete[name] = earlier
            return None
        # The checksums do not cover all of a file, so its writer gets some time in any case.
        has_shrunk = any(position.name == name and size < position.offset for position in lost)
        return None if has_shrunk else self._new_position(name, listing, file, kept, earlier)

    def _new_position(
        self,
        name: str,
        listing: dict[str, _Entry],
        file: BinaryIO,
        kept: dict[str, FilePosition],
        earlier: FilePosition | None,
    ) -> FilePosition | None:
        """Return the start of a file with unknown content, or None if it must not be read for now."""
        entry = listing[name]
        size = entry.status.st_size
        if not entry.matches and entry.status.st_mtime_ns < self._saved.started_ns:
            return None
        for own in filter(kept.__contains__, _originals(name)):
            # A copy of a file that is about to be truncated.
            if size <= listing[own].status.st_size and kept[own].offset and kept[own].has_same_head(file):
                return None
        if earlier is None:
            return FilePosition(name, entry.status.st_ino)
        header = _line_checksums(file, earlier.rows_at)
        first_rows = earlier.lines[: len(header) + self._distinct_rows * CHECKSUM_BYTES]
        if len(first_rows) > len(header) and _line_checksums(file, size).startswith(first_rows):
            self.repeated = name
            self._replaced = (
                f"{name} was replaced by a file with the same first rows, and is read from its start"
            )
        return FilePosition(name, entry.status.st_ino, replaced_ending=earlier.ending)

    def _list(self, root: Path) -> dict[str, _Entry]:
        """Return the regular files that match, that were rotated, or that have a known inode."""
        listing: dict[str, _Entry] = {}
        inodes = {position.inode for position in self.positions.values()}
        self._compressed = {}
        self._list_folder(root, PurePosixPath(), self._pattern, listing, inodes)
        device = root.stat().st_dev
        if not listing and self.positions and device != self._saved.device:
            raise OSError(f"{root} is empty, and on another file system than before. Is it mounted?")
        self._saved.device = device
        return listing

    def _list_folder(
        self,
        root: Path,
        within: PurePosixPath,
        pattern: Sequence[str],
        listing: dict[str, _Entry],
        inodes: set[int],
    ) -> None:
        level, *deeper = pattern
        if level == "**":
            self._list_folder(root, within, deeper, listing, inodes)
            deeper = list(pattern)
        with Folder(root / within) as folder:
            for name in folder.names():
                matches = _matches(name, level)
                if (deeper and not matches) or (status := folder.status(name)) is None:
                    continue
                if deeper and stat.S_ISDIR(status.st_mode):
                    with contextlib.suppress(FileNotFoundError):
                        self._list_folder(root, within / name, deeper, listing, inodes)
                elif not deeper and name.endswith(_COMPRESSED):
                    self._compressed[str(within / name)] = status.st_mtime_ns
                elif not deeper and stat.S_ISREG(status.st_mode) and name.isprintable():
                    originals = (original for original in _originals(name) if name.startswith(original))
                    is_rotated = any(_matches(original, level) for original in originals)
                    if matches or is_rotated or status.st_ino in inodes:
                        listing[str(within / name)] = _Entry(status, matches, is_rotated)


def _matches(name: str, pattern: str) -> bool:
    """As in a shell, a wildcard does not match the dot of a hidden file."""
    return fnmatch.fnmatchcase(name, pattern) and (not name.startswith(".") or pattern.startswith("."))


def _originals(name: str) -> Iterator[str]:
    """Yield the names that a file may have had before it was rotated to `a.csv.1`, or to `a.1.csv`."""
    extension = PurePosixPath(name).suffix
    for end in dict.fromkeys((len(name), len(name) - len(extension))):
        starts = (at for at in range(1, end) if name[at] in "-._" and _ROTATED.fullmatch(name, at, end))
        yield from (name[:at] + name[end:] for at in starts)


def _version(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_ino, status.st_size, status.st_mtime_ns
