"""The local store of loaded packs, and the signing keys that it trusts."""

import asyncio
import dataclasses
import fcntl
import os
import re
import shutil
from collections.abc import Generator, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from meshfold_actors.actor import Blueprint
from meshfold_actors.names import unknown
from meshfold_actors.spec import NetworkTemplate
from meshfold_core.errors import ConfigError, PackRejected, WiringError
from meshfold_core.formats import Format
from meshfold_core.model.clocks import SystemClock
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.base.files import write_private
from meshfold_mesh.base.folders import is_trusted, user_folder
from meshfold_mesh.member.audit_log import AuditLog
from meshfold_mesh.member.config.settings import load_pack_settings
from meshfold_ops.packs.archive import write_archive
from meshfold_ops.packs.manifest import NAME
from meshfold_ops.packs.pack import Pack
from meshfold_ops.packs.templates import check_declaration, create_template
from meshfold_security.pack_key import is_pack_key

__all__ = ("Packs",)

#: In the folder of one pack: the pack itself, and the mark that it needs no trusted signature.
ARCHIVE = "pack.mfpack"
UNSIGNED = "unsigned"
_ID: Final = re.compile(rf"({NAME})@([0-9]+)\.([0-9]+)\.([0-9]+)")


class Packs:
    """A directory of loaded packs. Several processes can safely share the same directory.

    :param folder: the directory of the store, which the first `load` creates
    :param trust: the public keys of the authors whose packs may be loaded and used
    :raises ConfigError: if a key is not valid
    :raises UnsupportedFormat: if a newer version has written the folder
    """

    def __init__(self, folder: str | Path, *, trust: Iterable[str] = ()) -> None:
        self.folder = Path(folder).absolute()
        Format.PACKS_FOLDER.check_folder(self.folder)
        self.trust = frozenset(trust)
        #: the ids of the packs that `template` has used without a trusted signature
        self.used_unsigned: set[str] = set()
        self._templates: dict[tuple[str, str], Blueprint | NetworkTemplate] = {}
        for key in self.trust:
            if not is_pack_key(key):
                raise ConfigError(
                    f"{key!r:.20} is not a public key",
                    fix="`meshfold pack key FILE` prints one",
                    item="packs.trust",
                )

    @classmethod
    def open(cls, config: str | Path | None = None) -> Packs:
        """Open the store that the commands use, as configured by `[packs]` in `meshfold.toml`.

        :param config: the path of `meshfold.toml`; None uses `MESHFOLD_CONFIG`.
            A file in the working directory is never read implicitly
        :raises ConfigError: if the settings are not valid
        """
        settings = load_pack_settings(None if config is None else Path(config))
        if settings.dir is not None:
            return cls(settings.dir, trust=settings.trust)
        data = user_folder("XDG_DATA_HOME", ".local/share") or Path("/var/lib")
        return cls(data / "meshfold" / "packs", trust=settings.trust)

    def trusts(self, pack: Pack) -> bool:
        """Return whether a trusted key has signed the pack."""
        return not self.trust.isdisjoint(pack.signers)

    def allows(self, pack: Pack) -> bool:
        """Return whether a loaded pack may be used: it has a trusted signature, or was loaded with
        `unsigned`.
        """
        return self.trusts(pack) or (self.folder / pack.id / UNSIGNED).exists()

    def load(self, source: str | Path | bytes, *, unsigned: bool = False) -> Pack:
        """Verify a pack and copy it into the store, without running its code.

        Loading is idempotent. When the call returns, both the pack and an entry in the store's `audit.log`
        are on disk.

        :param source: the path of the file, or its content
        :param unsigned: also load it if no trusted key has signed it
        :raises PackRejected: if it is not intact or not trusted, or another pack has its name and version;
            nothing was loaded
        :raises ConfigError: if the folder cannot be written; nothing was loaded
        """
        pack = Pack.inspect(source)
        if not unsigned and not self.trusts(pack):
            raise _untrusted(pack)
        home = self.folder / pack.id
        with self._changing() as scratch:
            if not home.exists():
                fresh = scratch / "pack"
                fresh.mkdir()
                self._admit(pack, fresh)
                fresh.rename(home)
            elif (known := self.get(pack.id)).digest != pack.digest:
                raise PackRejected(
                    f"{pack.id} is already loaded with different content",
                    fix=f"give it a new version, or run `meshfold pack rm {pack.id}`",
                    reason="version",
                )
            elif not self.allows(known) or (
                self.trusts(pack) and not set(pack.signers) <= set(known.signers)
            ):
                self._admit(pack, home)
        return pack

    def remove(self, pack_id: str) -> None:
        """Remove a pack, such as `vision@2.0.1`. Stop the networks that use it first.

        :raises WiringError: if it is not loaded
        :raises ConfigError: if the folder cannot be written
        """
        with self._changing() as scratch:
            home = self._home(pack_id)
            self._record("pack_remove", pack_id, "")
            home.rename(scratch / "removed")

    def ids(self) -> list[str]:
        """Return the ids of the loaded packs, ordered by name and version."""
        matches = [match for path in self.folder.glob("*@*") if (match := _ID.fullmatch(path.name))]
        matches.sort(key=lambda match: (match[1], [int(number) for number in match.groups()[1:]]))
        return [match[0] for match in matches]

    def get(self, pack_id: str) -> Pack:
        """Read and verify a loaded pack.

        :raises WiringError: if it is not loaded
        :raises PackRejected: if it was changed on disk
        :raises ConfigError: if other users can change the folder
        """
        pack = Pack.inspect(self._home(pack_id) / ARCHIVE)
        self._check_owner()
        if pack.id != pack_id:
            raise PackRejected(
                f"the folder of {pack_id} contains {pack.id}", fix="remove it", reason="version"
            )
        return pack

    def template(self, name: str, /, **parameters: Any) -> Blueprint | NetworkTemplate:
        """Return a template of a loaded pack, for `Network.add`.

        :param name: such as `vision@2/resize`. The newest version that begins with the given numbers is used
        :raises WiringError: if there is no such pack or template
        :raises PackRejected: if the pack is no longer intact or trusted,
            or the template is not what the manifest declares
        :raises ConfigError: if other users can change the folder, or the pack needs `meshfold[wasm]`
        """
        wanted, _, own = name.partition("/")
        ids = [pack_id for pack_id in self.ids() if f"{pack_id}.".startswith((f"{wanted}.", f"{wanted}@"))]
        if not ids:
            raise WiringError(
                f"no pack {wanted!r:.100} is loaded in {self.folder}",
                fix=f"run `meshfold pack load FILE`. Loaded packs: {', '.join(self.ids()) or 'none'}",
                item=name,
            )
        pack = self.get(ids[-1])
        if not self.allows(pack):
            raise _untrusted(pack)
        if own not in pack.manifest.templates:
            raise unknown("template", name, [f"{wanted}/{declared}" for declared in pack.manifest.templates])
        if not self.trusts(pack):
            self.used_unsigned.add(pack.id)
        if (pack.digest, own) not in self._templates:
            created = create_template(pack, own)
            check_declaration(pack, own, created)
            self._templates[pack.digest, own] = created
        return dataclasses.replace(self._templates[pack.digest, own], use=name, config=parameters)

    def _home(self, pack_id: str) -> Path:
        if pack_id not in self.ids():
            raise unknown("pack", pack_id, self.ids())
        return self.folder / pack_id

    def _check_owner(self) -> None:
        status = self.folder.stat()
        if not is_trusted(status) or status.st_mode & 0o002:
            raise ConfigError(
                f"other users can change the packs in {self.folder}",
                fix="use a folder of your own",
                item="packs.dir",
            )

    @contextmanager
    def _changing(self) -> Generator[Path]:
        """Lock the store, and yield an empty scratch directory in it.

        The directory is removed afterwards or, after a crash, by the next change.
        """
        scratch = self.folder / ".scratch"
        try:
            self.folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._check_owner()
            lock = os.open(self.folder, os.O_RDONLY)
            try:
                fcntl.flock(lock, fcntl.LOCK_EX)
                Format.PACKS_FOLDER.check_folder(self.folder)
                shutil.rmtree(scratch, ignore_errors=True)
                scratch.mkdir()
                try:
                    yield scratch
                finally:
                    shutil.rmtree(scratch, ignore_errors=True)
                os.fsync(lock)
            finally:
                os.close(lock)
        except OSError as error:
            raise ConfigError(
                f"cannot change the packs in {self.folder}: {error.strerror}", item="packs.dir"
            ) from None

    def _admit(self, pack: Pack, home: Path) -> None:
        """Record why a pack may be used, then write it."""
        Format.PACKS_FOLDER.mark_folder(self.folder)
        signers = ", ".join(sorted(self.trust.intersection(pack.signers)))
        because = f"signed by {signers}" if signers else "unsigned"
        self._record("pack_load", pack.id, f"{because}, digest {pack.digest}")
        if signers:
            (home / UNSIGNED).unlink(missing_ok=True)
        else:
            write_private(home / UNSIGNED, b"")
        write_private(home / ARCHIVE, write_archive(pack.files))

    def _record(self, action: str, pack_id: str, because: str) -> None:
        """Write an entry to the audit log of the folder."""
        log = AuditLog("packs", HybridClock(SystemClock()))
        log.open(self.folder)
        log.record(f"uid {os.getuid()}", action, pack_id, True, because)
        # In another thread, because this one may be running an event loop.
        with ThreadPoolExecutor(1) as thread:
            thread.submit(asyncio.run, log.flush()).result()


def _untrusted(pack: Pack) -> PackRejected:
    signed = (
        f"is signed by {', '.join(pack.signers)}, and by no trusted key" if pack.signers else "is not signed"
    )
    return PackRejected(
        f"{pack.id} {signed}",
        fix="add the key of its author to MESHFOLD_PACKS_TRUST or to packs.trust in the file of --config,"
        " or load it with --unsigned",
        reason="key",
    )
