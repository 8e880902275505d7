"""What nodes, voters and commands say to each other about named readers and handlers.

A reader tells the voters how far it has come, so that it can be listed while it is off. An order to skip, rewind or reset waits there, too,
until the reader has obeyed it. Dead letters stay on the reader's node, and only that answers about them.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec

from meshfold.mesh.protocol.call import Call, ChangeRequest, Count, Nothing, Record
from meshfold.mesh.protocol.paging import Page

__all__ = (
    "LETTERS_SHOWN_MAX",
    "READERS_LIST",
    "READER_FORGET",
    "READER_LETTERS",
    "READER_NOTE",
    "READER_ORDER",
    "READER_SHOW",
    "READER_SYNC",
    "AskReader",
    "ChangeLetters",
    "ChangedLetters",
    "GiveOrder",
    "LetterRow",
    "ListReaders",
    "NameReader",
    "NoteReader",
    "NotedProgress",
    "PendingOrder",
    "ReaderOrder",
    "ReaderPage",
    "ReaderProgress",
    "ReaderRow",
    "ReaderStatus",
)

#: Dead letters in one answer, and in one request.
LETTERS_SHOWN_MAX: Final = 100

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
_Short = Annotated[str, msgspec.Meta(max_length=64)]
_Text = Annotated[str, msgspec.Meta(max_length=4096)]


class ReaderProgress(Record, frozen=True):
    """How far a reader has come."""

    contract: _Short
    #: the events that it has finished or missed, as the voters count in this generation of the stream. None: it does not know
    generation: _Short = ""
    passed: Count | None = None
    missed: Count = 0
    #: events in dead letters
    dead: Count = 0
    #: the last order whose effect is on its disk
    obeyed: _Short = ""


class ReaderOrder(Record, frozen=True):
    """Where a reader is to continue."""

    id: _Short
    kind: Literal["skip", "rewind", "reset"]
    #: by the broker's clock; 0 is the first entry
    since_ns: Count = 0
    #: for `skip`: only this event, which becomes a dead letter
    event: _Short = ""


class NotedProgress(ReaderProgress, frozen=True, forbid_unknown_fields=True):
    """The progress that a reader reports. A field that the voters do not know is refused."""


class NoteReader(ChangeRequest, frozen=True):
    """The query `reader_note`: the sender has a reader with this name."""

    route: str
    name: _Name
    progress: NotedProgress


class PendingOrder(Record, frozen=True):
    """The order that a reader has not obeyed yet."""

    order: ReaderOrder | None


class ListReaders(Record, frozen=True):
    """The query `readers_list`: the readers of the routes that the sender may read."""

    #: only those of this node
    node: str = ""
    #: as in the last page
    after: str = ""


class ReaderRow(Record, frozen=True):
    """A reader, as it has last told the voters."""

    node: _Name
    name: _Name
    route: _Text
    progress: ReaderProgress
    order: ReaderOrder | None
    #: all events that were stored in this generation of the stream, also those that have expired. None: the route is not durable
    generation: _Short
    stored: Count | None

    @property
    def behind(self) -> int | None:
        """The events that the reader has not finished. None if that is not known."""
        passed = self.progress.passed
        if passed is None or self.stored is None or self.progress.generation not in ("", self.generation):
            return None
        return max(0, self.stored - passed)


class ReaderPage(Record, frozen=True):
    """Some readers. `after` is empty in the last page."""

    readers: Page[ReaderRow]
    after: str


class NameReader(ChangeRequest, frozen=True):
    """The queries `reader_forget`, to the voters, and `reader_sync`, which tells a running reader that an order waits."""

    node: _Name
    route: str
    name: _Name


class GiveOrder(ChangeRequest, frozen=True):
    """The query `reader_order`. It is refused while another order waits."""

    reader: NameReader
    id: _Short
    kind: Literal["skip", "rewind", "reset"]
    #: None: behind the newest entry
    since_ns: Count | None = 0
    event: _Short = ""


class AskReader(Record, frozen=True):
    """The query `reader_show`, to the node of a reader."""

    route: str
    name: _Name
    #: how many dead letters to list, the newest ones
    letters: Annotated[int, msgspec.Meta(ge=0, le=LETTERS_SHOWN_MAX)] = 0
    #: list only the dead letter of this event, with its value
    event: _Short = ""


class LetterRow(Record, frozen=True):
    """A dead letter: an event, or consecutive events that could not be used for the same reason."""

    #: the id of the first
    event: _Short
    events: Count
    at_ms: Count
    reason: _Text
    value: _Text = ""


class ReaderStatus(Record, frozen=True):
    """A running reader."""

    progress: ReaderProgress
    letters: Annotated[list[LetterRow], msgspec.Meta(max_length=LETTERS_SHOWN_MAX)]
    #: why it has refused the last order
    refusal: _Text = ""


class ChangeLetters(ChangeRequest, frozen=True):
    """The query `reader_letters`, to the node of a reader."""

    route: str
    name: _Name
    action: Literal["redrive", "discard"]
    #: the ids of `LetterRow`; None is all
    events: Annotated[list[_Short], msgspec.Meta(max_length=LETTERS_SHOWN_MAX)] | None = None


class ChangedLetters(Record, frozen=True):
    """How many dead letters were concerned, and their events."""

    letters: Count
    events: Count


READER_NOTE: Final = Call(
    "reader_note",
    NoteReader,
    PendingOrder,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
)
READERS_LIST: Final = Call(
    "readers_list",
    ListReaders,
    ReaderPage,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
)
READER_ORDER: Final = Call(
    "reader_order",
    GiveOrder,
    Nothing,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=False,
    changes_mesh=True,
)
READER_FORGET: Final = Call(
    "reader_forget",
    NameReader,
    Nothing,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
)
READER_SHOW: Final = Call(
    "reader_show",
    AskReader,
    ReaderStatus,
    answered_by="node",
    timeout_s=2.0,
    repeatable=True,
    changes_mesh=False,
)
READER_SYNC: Final = Call(
    "reader_sync",
    NameReader,
    ReaderStatus,
    answered_by="node",
    timeout_s=8.0,
    repeatable=True,
    changes_mesh=True,
)
READER_LETTERS: Final = Call(
    "reader_letters",
    ChangeLetters,
    ChangedLetters,
    answered_by="node",
    timeout_s=8.0,
    repeatable=False,
    changes_mesh=True,
)
