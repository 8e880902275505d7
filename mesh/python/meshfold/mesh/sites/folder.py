"""`LinkFolder`: the files of one end of a link, in `links/SITE` of a state folder."""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Generator
from pathlib import Path
from typing import Final

import msgspec

from meshfold.core.errors import ConfigError, FrameRejected
from meshfold.core.formats import Format
from meshfold.mesh.base.files import read_named, write_private
from meshfold.mesh.base.folders import FolderLock
from meshfold.mesh.protocol.site_names import link_node
from meshfold.mesh.sites.rules import Rules
from meshfold.security.recipient import Recipient
from meshfold.security.tunnel import Card

__all__ = ("LinkFolder", "LinkSettings")

FILE: Final = "link.json"
FILE_BYTES_MAX: Final = 1024 * 1024


class LinkSettings(msgspec.Struct, forbid_unknown_fields=True):
    """The content of `link.json`."""

    relay: str
    rules: Rules
    secret: bytes
    ours: Card
    #: None until the invited site has connected
    theirs: Card | None
    #: when the invitation ends; None at the site that was invited
    invited_until_ms: int | None
    #: the `Recipient` records of both meshes; theirs is empty until the invited site has connected
    our_voters: bytes
    their_voters: bytes

    @property
    def invitation(self) -> str:
        """What the link's grants name. It is not secret."""
        return Recipient.check(self.our_voters).invitation

    def __repr__(self) -> str:
        return "Settings(REDACTED)"


class LinkFolder:
    """This site's end of the link to another one.

    :param state_dir: the state folder of the mesh, or of the link's node if that has joined
    :raises ConfigError: if `site` is not a valid name
    :raises NewerFormat: if a newer version has written the folder
    """

    def __init__(self, state_dir: Path, site: str) -> None:
        self.site = site
        #: the name of the node that runs it
        self.node = link_node(site)
        self.path = state_dir / "links" / site
        Format.LINK_FOLDER.check_folder(self.path)
        self.journal = self.path / "journal.db"

    @classmethod
    def all(cls, state_dir: Path) -> list[LinkFolder]:
        """Return the links of a state folder, by name."""
        return [cls(state_dir, path.parent.name) for path in sorted(state_dir.glob(f"links/*/{FILE}"))]

    def exists(self) -> bool:
        """Return whether the link was created."""
        return (self.path / FILE).exists()

    def lock(self) -> FolderLock:
        """Return the lock of whoever changes the folder."""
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
        """Hold `lock`, and a second one that `is_running` can try without keeping an end from starting."""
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
        raw = read_named(
            path, FILE_BYTES_MAX, "link", fix="create it with `meshfold link invite` or `meshfold link join`"
        )
        try:
            return msgspec.json.decode(raw, type=LinkSettings)
        except msgspec.MsgspecError as error:
            raise ConfigError(f"{path} is invalid: {error}", item=str(path)) from None

    def write(self, settings: LinkSettings) -> None:
        """Replace the settings, durably. A running link does not notice it.

        :raises OSError: if they cannot be written
        """
        Format.LINK_FOLDER.mark_folder(self.path)
        write_private(self.path / FILE, msgspec.json.format(msgspec.json.encode(settings)))

    def admit(self, settings: LinkSettings, card: Card, now_ms: int) -> None:
        """Return if a card is that of the other end. The first one that uses the invitation in time is saved as that.

        :raises FrameRejected: with reason `time` or `member`
        """
        if settings.theirs is None:
            if now_ms > (settings.invited_until_ms or 0):
                raise FrameRejected("time", "the invitation has expired")
            self.write(msgspec.structs.replace(settings, theirs=card))
            settings.theirs = card
        if card != settings.theirs:
            raise FrameRejected("member", f"not the end of {self.site}")
