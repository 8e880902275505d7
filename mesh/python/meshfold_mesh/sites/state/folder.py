"""The files of one end of a link, in `links/SITE` of a state directory.

The folder contains no secrets and needs no backup: the voters hold the link's configuration, and a lost
journal is refilled.
"""

import contextlib
import fcntl
import os
from collections.abc import Generator
from pathlib import Path
from typing import Final

import msgspec

from meshfold_core.errors import ConfigError
from meshfold_core.formats import Format
from meshfold_core.model.address import check_site
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.files import read_named, write_private
from meshfold_mesh.base.folders import FolderLock
from meshfold_mesh.protocol.link_table import for_site
from meshfold_mesh.protocol.links import LinkedSite, PlannedLink
from meshfold_mesh.sites.rules import Budget, LinkRules
from meshfold_security.tunnel import Card

__all__ = ("LinkFolder", "LinkSettings")

FILE: Final = "link.json"
FILE_BYTES_MAX: Final = 1024 * 1024


class LinkSettings(msgspec.Struct, frozen=True):
    """The configuration of a running end.

    The end saves a copy in `link.json`, so that its journal can be verified while it is stopped.
    """

    site: str
    #: the name of the link's table in the rules
    link: str
    rules: LinkRules
    ours: Card
    theirs: Card

    @classmethod
    def of(cls, link: PlannedLink, site: LinkedSite) -> LinkSettings:
        """Return the settings for one site of the voters' plan."""
        table = link.table
        rules = LinkRules(
            routes=for_site(table.sends, site.name),
            accept=for_site(table.entering, site.name),
            priority=for_site(table.priority, site.name),
            budget=None if table.budget is None else Budget(*table.budget),
            retention_s=table.retention_s,
            retention_bytes=table.retention_bytes,
            interval_s=table.interval_s,
            newest_first=for_site(table.newest_first, site.name),
            metadata_first=for_site(table.metadata_first, site.name),
            blind=table.blind,
        )
        return cls(site.name, table.name, rules, link.card, site.card)


_SETTINGS: Final = Codec("link.settings", LinkSettings, "json")


class LinkFolder:
    """The folder of this site's end of a link.

    :param state_dir: the state directory of the mesh, or of the link's node if that node has joined
    :raises WiringError: if `site` is not a valid name
    :raises UnsupportedFormat: if a newer version has written the folder
    """

    def __init__(self, state_dir: Path, site: str) -> None:
        self.site = site
        self.path = state_dir / "links" / check_site(site)
        Format.LINK_FOLDER.check_folder(self.path)
        self.journal = self.path / "journal.db"

    @classmethod
    def all(cls, state_dir: Path) -> list[LinkFolder]:
        """Return the links of a state directory, by name."""
        return [cls(state_dir, path.parent.name) for path in sorted(state_dir.glob(f"links/*/{FILE}"))]

    def exists(self) -> bool:
        """Return whether the link was created."""
        return (self.path / FILE).exists()

    def lock(self) -> FolderLock:
        """Return the lock that a process must hold to change the folder."""
        return FolderLock(self.path, f"link to {self.site}", fix="stop it first")

    @contextlib.contextmanager
    def _flock(self, operation: int) -> Generator[None]:
        number = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.flock(number, operation)
            yield
        finally:
            # A forked child may still have it open.
            fcntl.flock(number, fcntl.LOCK_UN)
            os.close(number)

    @contextlib.contextmanager
    def running(self) -> Generator[None]:
        """Hold `lock`, plus a second lock that `is_running` can probe without blocking a start."""
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        with self.lock(), self._flock(fcntl.LOCK_EX):
            yield

    def is_running(self) -> bool:
        """Return whether a process runs this end."""
        with contextlib.suppress(BlockingIOError), self._flock(fcntl.LOCK_SH | fcntl.LOCK_NB):
            return False
        return True

    def read(self) -> LinkSettings:
        """Return the settings.

        :raises ConfigError: if there is no such link, or its file is invalid
        """
        path = self.path / FILE
        raw = read_named(path, FILE_BYTES_MAX, "link", fix="run this on the machine that runs the links")
        try:
            return _SETTINGS.decode(raw)
        except msgspec.MsgspecError as error:
            raise ConfigError(f"{path} is invalid: {error}", item=str(path)) from None

    def prepare(self, settings: LinkSettings) -> None:
        """Save the settings, and delete the journal if it was signed with different keys.

        The caller must hold `running`.

        :raises OSError: if the folder cannot be written
        """
        known = None
        with contextlib.suppress(ConfigError):
            known = self.read()
        if known is not None and (known.ours, known.theirs) != (settings.ours, settings.theirs):
            for path in self.path.glob(f"{self.journal.name}*"):
                path.unlink()
        if known != settings:
            Format.LINK_FOLDER.mark_folder(self.path)
            write_private(self.path / FILE, msgspec.json.format(_SETTINGS.encode(settings)))
