"""The contacts that the voters introduced, saved in the file `contacts`.

The file lets nodes find each other while no voter responds. Of any two contacts, at least the one that
started later was introduced to the other, and its heartbeat introduces it in turn.
"""

import contextlib
from pathlib import Path
from typing import Final

import msgspec

from meshfold_core.errors import FrameRejected
from meshfold_core.record_codec import Codec
from meshfold_mesh.member.enrolment.local_enrolment import OPERATOR
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.contacts import Contact
from meshfold_security import Identity

__all__ = ("SavedContacts",)

FILE: Final = "contacts"
#: Contacts that are saved. Beyond that, those that were introduced longest ago are dropped.
CONTACTS_MAX: Final = 256
_CONTACTS: Final = Codec("node.contacts", dict[str, Contact], "json")


def _read(path: Path) -> dict[str, Contact]:
    """Read the file's rows by tag.

    A missing or damaged file counts as empty, because the voters introduce the contacts again.
    """
    try:
        return _CONTACTS.decode(path.read_bytes())
    except OSError, msgspec.MsgspecError:
        return {}


class SavedContacts:
    """The saved contacts of one node."""

    def __init__(self, me: ThisNode, trust: MeshTrust) -> None:
        self._me = me
        self._trust = trust
        self._files = me.store.restart_state
        self.rows = _read(self._files.folder / FILE)

    def add(self, rows: dict[str, Contact]) -> None:
        """Save the rows in the background if they changed. Offline contacts are retained."""
        if any(self.rows.get(tag) != row for tag, row in rows.items()):
            older = [item for item in self.rows.items() if item[0] not in rows]
            self.rows = dict([*older, *rows.items()][-CONTACTS_MAX:])
            if self._files.writer is not None:
                self._files.writer.put(self._files.folder / FILE, _CONTACTS.encode(self.rows))

    def nearby(self) -> list[Identity]:
        """Return the nodes of this state directory and their contacts,
        to query while no voter is available.
        """
        identities = list[Identity]()
        for folder in (self._me.context.state_dir, *self._me.context.state_dir.glob("nodes/*")):
            own = [path.read_bytes() for path in folder.glob("identity")]
            for raw in (*own, *(row.identity for row in _read(folder / FILE).values())):
                with contextlib.suppress(FrameRejected):
                    identities.append(self._trust.directory.admit(raw))
        return [
            identity
            for identity in identities
            if not identity.name.startswith(OPERATOR) and not self._trust.is_retired(identity)
        ]
