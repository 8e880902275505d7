"""`Pack`: a pack whose digests and signatures were verified."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from meshfold_core.errors import PackRejected
from meshfold_ops.packs.archive import PACK_BYTES_MAX, read_archive
from meshfold_ops.packs.manifest import MANIFEST, PackManifest, read_json, read_manifest
from meshfold_security.pack_key import pack_digest, signs_pack

__all__ = ("SIGNATURES", "Pack")

SIGNATURES: Final = "signatures.json"
SIGNATURES_MAX: Final = 16


@dataclass(frozen=True, slots=True)
class Pack:
    """A pack whose digests and signatures have been verified.

    Verification only shows that the pack is intact. `Packs` decides whether its signers are trusted.

    :param digest: the SHA-256 of `pack.json` in hex. It identifies the whole content
    :param signers: the public keys that have signed it
    :param files: all files by their paths
    """

    manifest: PackManifest
    digest: str
    signers: tuple[str, ...]
    files: Mapping[str, bytes] = field(repr=False)

    @property
    def id(self) -> str:
        """Name and version, such as `vision@2.0.1`."""
        return f"{self.manifest.name}@{self.manifest.version}"

    @classmethod
    def inspect(cls, source: str | Path | bytes) -> Pack:
        """Read and verify a pack, without running its code or writing any files.

        :param source: the path of the file, or its content
        :raises PackRejected: if it cannot be read, or a digest, signature, ABI, path or size is wrong
        """
        files = read_archive(source if isinstance(source, bytes) else _read(Path(source)))
        if MANIFEST not in files:
            raise PackRejected(
                f"the file has no {MANIFEST}", fix="build it with `meshfold pack build`", reason="format"
            )
        manifest = read_manifest(files[MANIFEST])
        signers = _signers(files)
        _check_files(manifest, files)
        return cls(manifest, pack_digest(files[MANIFEST]), signers, files)


def _read(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(PACK_BYTES_MAX + 1)
    except OSError as error:
        raise PackRejected(f"cannot read {path}: {error.strerror}", reason="missing") from None


def _signers(files: Mapping[str, bytes]) -> tuple[str, ...]:
    signatures = read_json(files.get(SIGNATURES, b"{}"), SIGNATURES, dict[str, str])
    if len(signatures) > SIGNATURES_MAX:
        raise PackRejected(f"the pack has more than {SIGNATURES_MAX} signatures", reason="size")
    for key, signature in signatures.items():
        if not signs_pack(key, files[MANIFEST], signature):
            raise PackRejected(
                f"the signature of {key!r:.80} does not match {MANIFEST}",
                fix="get the pack again from its author",
                reason="signature",
            )
    return tuple(sorted(signatures))


def _check_files(manifest: PackManifest, files: Mapping[str, bytes]) -> None:
    digests = {path: pack_digest(data) for path, data in files.items() if path not in (MANIFEST, SIGNATURES)}
    for path in sorted({*digests, *manifest.files}):
        if digests.get(path) != manifest.files.get(path):
            raise PackRejected(
                f"{path!r:.100} was changed, added or removed after the pack was built",
                fix="get the pack again from its author",
                reason="digest",
            )
    for name, template in manifest.templates.items():
        if template.file not in digests:
            raise PackRejected(
                f"the file of {name} is not in the pack: {template.file!r:.100}", reason="path"
            )
