"""Reads and writes the ZIP archives of packs.

Archives are untrusted input, so they are read in memory, with size limits and only plain relative paths.
"""

import io
import re
import stat
import struct
import zipfile
import zlib
from collections.abc import Collection, Mapping
from typing import Final

from meshfold_core.errors import PackRejected

__all__ = ("PACK_BYTES_MAX", "check_paths", "read_archive", "write_archive")

#: The size of an archive, and that of all its files after decompression.
PACK_BYTES_MAX: Final = 256 * 1024 * 1024
FILES_MAX: Final = 10_000
PATH_CHARACTERS_MAX: Final = 240
#: The files may be this many times as large as the archive, plus `SLACK_BYTES`.
RATIO_MAX: Final = 100
SLACK_BYTES: Final = 1024 * 1024
_DIRECTORY_ENTRY: Final = b"PK\x01\x02"
_PART: Final = re.compile(r"[A-Za-z0-9_.+@=,() -]+")
#: What `zipfile` raises for damaged input.
_DAMAGE: Final = (
    zipfile.BadZipFile,
    zlib.error,
    struct.error,
    EOFError,
    ValueError,
    OverflowError,
    RuntimeError,
    Warning,
)


def read_archive(data: bytes) -> dict[str, bytes]:
    """Return the files of an archive by their paths.

    :raises PackRejected: with reason `format`, `path` or `size`
    """
    # `zipfile` creates an object for each entry before they can be counted.
    # Twice the limit, because the marker can also occur inside of files.
    if len(data) > PACK_BYTES_MAX or data.count(_DIRECTORY_ENTRY) > 2 * FILES_MAX:
        raise PackRejected(
            f"the archive has more than {PACK_BYTES_MAX} bytes or {FILES_MAX} files", reason="size"
        )
    try:
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            entries = [entry for entry in archive.infolist() if not entry.filename.endswith("/")]
            check_paths([entry.orig_filename for entry in entries])
            size = sum(entry.file_size for entry in entries)
            if len(entries) > FILES_MAX or size > min(PACK_BYTES_MAX, RATIO_MAX * len(data) + SLACK_BYTES):
                raise PackRejected(
                    f"an archive of {len(data)} bytes would unpack to {len(entries)} files with {size} bytes",
                    reason="size",
                )
            return {entry.orig_filename: _content(archive, entry) for entry in entries}
    except _DAMAGE as error:
        raise PackRejected(
            f"this is not an intact ZIP file: {error!s:.200}", fix="copy or build it again", reason="format"
        ) from None


def _content(archive: zipfile.ZipFile, entry: zipfile.ZipInfo) -> bytes:
    if stat.S_IFMT(entry.external_attr >> 16) not in (0, stat.S_IFREG):
        raise PackRejected(f"{entry.filename} is a link or a device, not a file", reason="path")
    if entry.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
        raise PackRejected(f"{entry.filename} is not compressed with deflate", reason="format")
    with archive.open(entry) as file:
        # The size limits what is decompressed, also if the entry lies about it.
        return file.read(entry.file_size)


def check_paths(paths: Collection[str]) -> None:
    """Check that all paths stay inside the directory, and are distinct on case-insensitive file systems.

    :raises PackRejected: with reason `path`
    """
    files: set[str] = set()
    folders: set[str] = set()
    for path in paths:
        parts = path.split("/")
        if len(path) > PATH_CHARACTERS_MAX or not all(
            _PART.fullmatch(part) and part.strip(". ") for part in parts
        ):
            raise PackRejected(f"{path!r:.100} is not a plain path inside the pack", reason="path")
        above = {"/".join(parts[:depth]).lower() for depth in range(1, len(parts))}
        if path.lower() in files or path.lower() in folders or above & files:
            raise PackRejected(f"the path {path} is used twice", reason="path")
        files.add(path.lower())
        folders |= above


def write_archive(files: Mapping[str, bytes]) -> bytes:
    """Return an archive without timestamps or compression, so that builds are reproducible."""
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w") as archive:
        for path in sorted(files):
            archive.writestr(zipfile.ZipInfo(path), files[path])
    return out.getvalue()
