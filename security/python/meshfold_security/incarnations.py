"""Start records (SR1), which order the incarnations of a node and reveal clones.

An incarnation is one run of a node's process. Each time a node starts, it signs a start record. The layout,
with sizes in bytes:

    magic 'SR' | version 1 | cluster 16 | node_pub 32 | incarnation 8 | predecessor 8 (zeros for the first)
    | hlc 8 | signature 64 over "MF1 start" NUL the rest

Each record names the previous incarnation, and is on disk before the node sends its first frame. `hlc` is the
start time or, if the clock was set back, the previous record's value plus one. It is used only to order
incarnations, so frames with earlier timestamps are still accepted.

A clone is a second process that runs with the same keys. It is detected when an incarnation sends frames
after a later one has started. There is no way to know which copy is legitimate, so all copies are fenced
until an operator chooses one. From then on, the other copies and all their successors are rejected.

Two incarnations with the same predecessor indicate a restore from an older disk image. The restored
incarnation replaces the other one. If the replaced incarnation or one of its successors sends again, both are
treated as clones. A voter is never restored this way, because it would have lost its votes.
"""

import struct
from collections import OrderedDict
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

import msgspec

from meshfold_core.errors import FrameRejected
from meshfold_security.capacity import MESH_MEMBERS_MAX
from meshfold_security.codec import Reader
from meshfold_security.identity import SKEW_MS
from meshfold_security.keys import NodeKeys, tag_of, verify
from meshfold_security.stamps import Stamp, first_stamp, stamp_ms

__all__ = ("START_OVERLAP_MS", "IncarnationRegistry", "StartRecord")

DOMAIN: Final = b"MF1 start"
FIRST: Final = bytes(8)
#: How long frames of an incarnation are accepted after its successor became known,
#: because they may still be in flight.
START_OVERLAP_MS: Final = 60_000
NODES_MAX: Final = MESH_MEMBERS_MAX
INCARNATIONS_EACH_MAX: Final = 64
#: The maximum number of reported copies of one node. Further ones are detected after the operator's decision.
COPIES_MAX: Final = 40
#: How many rejected incarnations are remembered. This is more than a policy can contain;
#: the oldest are dropped first.
REFUSED_MAX: Final = 8192
_FORM: Final = ">2sB16s32s8s8sQ"


@dataclass(frozen=True, slots=True)
class StartRecord:
    """The start of an incarnation of a node."""

    node_pub: bytes
    incarnation: bytes
    predecessor: bytes
    hlc: Stamp
    raw: bytes

    @property
    def tag(self) -> bytes:
        """The tag of the node."""
        return tag_of(self.node_pub)

    @classmethod
    def issue(
        cls, keys: NodeKeys, cluster: bytes, incarnation: bytes, predecessor: bytes, hlc: Stamp
    ) -> StartRecord:
        """Create a start record and sign it."""
        body = struct.pack(_FORM, b"SR", 1, cluster, keys.node_pub, incarnation, predecessor, hlc)
        return cls(keys.node_pub, incarnation, predecessor, hlc, body + keys.sign(DOMAIN, body))

    @classmethod
    def parse(cls, raw: bytes, *, cluster: bytes) -> StartRecord:
        """Parse a record and verify its signature.

        :raises FrameRejected: if the record is malformed, belongs to another mesh,
            or is not signed by the node that it names
        """
        reader = Reader(raw)
        magic, version, of_cluster, node_pub, incarnation, predecessor, hlc = reader.unpack(_FORM)
        signature = reader.take(64)
        reader.end()
        if magic != b"SR" or version != 1:
            raise FrameRejected("magic" if magic != b"SR" else "version", "not a start record")
        if of_cluster != cluster:
            raise FrameRejected("cluster", "the start record belongs to another mesh")
        if incarnation in (predecessor, FIRST):
            raise FrameRejected("incarnation", "an incarnation cannot follow itself, or be zero")
        verify(node_pub, DOMAIN, raw[:-64], signature)
        return cls(node_pub, incarnation, predecessor, hlc, raw)


class _Incarnation(msgspec.Struct, frozen=True):
    record: StartRecord
    #: when this node received the record, in ms of the monotonic clock
    received_ms: int
    #: the timestamp from which on no earlier incarnation may send
    since_hlc: Stamp
    #: whether it is a restore, which has replaced the incarnation before it in the list
    is_restore: bool = False


class _Clone(msgspec.Struct):
    """The copies of one node, which are all rejected until an operator decides."""

    why: str
    #: when the first two were found, by the wall clock of this node in ms
    found_ms: int
    #: by incarnation: the timestamps of its first and its last frame since then. The first two begin at 0
    copies: dict[bytes, tuple[int, int]]


class IncarnationRegistry:
    """The known incarnations of all nodes. Decides which incarnation may send frames."""

    def __init__(self) -> None:
        #: by tag, in the order in which they were heard.
        #: The times of their starts may be those of wrong clocks
        self._incarnations: OrderedDict[bytes, list[_Incarnation]] = OrderedDict()
        self._fenced: dict[bytes, _Clone] = {}
        #: (tag, incarnation) that an operator rejected, and those that followed it, oldest first
        self._rejected: OrderedDict[tuple[bytes, bytes], None] = OrderedDict()

    @property
    def fenced(self) -> dict[bytes, str]:
        """The nodes of which several copies were seen, by tag, with the reason and the incarnations."""
        texts: dict[bytes, str] = {}
        for tag, clone in self._fenced.items():
            further = ", ".join(copy.hex() for copy in list(clone.copies)[2:])
            texts[tag] = f"{clone.why}. Further copies: {further}" if further else clone.why
        return texts

    def rivals(self, tag: bytes, incarnation: bytes) -> list[bytes]:
        """Return the other copies of a cloned node that ran at the same time as this incarnation.

        A copy that ran only before or after it is left out, because it may be the same copy after a restart.
        """
        copies = self._fenced[tag].copies if tag in self._fenced else {}
        if incarnation not in copies:
            return []
        began, ended = copies[incarnation]
        return [
            other
            for other, (first, last) in copies.items()
            if other != incarnation and first <= ended and began <= last
        ]

    def add_start(
        self, record: StartRecord, mono_ms: int, *, wall_ms: int = 0, may_restore: bool = False
    ) -> bool:
        """Add the start record of an incarnation that was just heard, and return whether it was new.

        :param mono_ms: the monotonic clock, in ms
        :param wall_ms: the wall clock, in ms
        :param may_restore: if not, two records with the same predecessor reveal a clone at once
        """
        if (record.tag, record.incarnation) in self._rejected:
            return False
        if (record.tag, record.predecessor) in self._rejected:
            self._reject(record.tag, record.incarnation)
            return True
        incarnations = self._incarnations.setdefault(record.tag, [])
        if any(entry.record.incarnation == record.incarnation for entry in incarnations):
            return False
        predecessors = [entry.record.predecessor for entry in incarnations]
        if record.incarnation in predecessors:
            # The record arrived after that of its successor.
            incarnations.insert(
                predecessors.index(record.incarnation), _Incarnation(record, mono_ms, record.hlc)
            )
        elif not incarnations or incarnations[-1].record.incarnation == record.predecessor:
            incarnations.append(_Incarnation(record, mono_ms, record.hlc))
        else:
            is_restore = record.predecessor in predecessors
            replaced = [
                entry.record.incarnation for entry, later in pairwise(incarnations) if later.is_restore
            ]
            if record.predecessor in replaced or (is_restore and not may_restore):
                both = (incarnations[-1].record.incarnation, record.incarnation)
                self._fence(record.tag, "two incarnations run from one folder", both, wall_ms)
            incarnations.append(
                _Incarnation(record, mono_ms, max(record.hlc, first_stamp(wall_ms)), is_restore)
            )
        del incarnations[:-INCARNATIONS_EACH_MAX]
        self._incarnations.move_to_end(record.tag)
        while len(self._incarnations) > NODES_MAX:
            self._incarnations.popitem(last=False)
        return True

    def _fence(self, tag: bytes, why: str, both: tuple[bytes, bytes], wall_ms: int) -> None:
        text = f"{why}: {both[0].hex()} and {both[1].hex()}"
        self._fenced.setdefault(tag, _Clone(text, wall_ms, dict.fromkeys(both, (0, 0))))

    def check(self, tag: bytes, incarnation: bytes, hlc: Stamp | None, wall_ms: int, mono_ms: int) -> None:
        """Check whether an incarnation of a node may send a frame. Changes nothing.

        :param hlc: the timestamp of the frame; None to ignore it
        :param wall_ms: the wall clock of this node, in ms
        :param mono_ms: the monotonic clock of this node, in ms
        :raises FrameRejected: with reason `incarnation` if there is a clone of the node, if an operator
            rejected the incarnation, or if it has ended
        """
        if tag in self._fenced or (tag, incarnation) in self._rejected:
            self.check_copy(tag, incarnation)
        incarnations = self._incarnations.get(tag)
        if not incarnations or incarnation == incarnations[-1].record.incarnation:
            return
        successor = self._successor(incarnations, incarnation)
        if successor is not None:
            late = hlc is not None and hlc >= successor.since_hlc
            if late or mono_ms > successor.received_ms + START_OVERLAP_MS:
                raise FrameRejected(
                    "incarnation", "the incarnation of the sender has ended", ended=incarnation
                )
        elif hlc is not None and hlc < incarnations[-1].record.hlc <= first_stamp(wall_ms):
            # A start in the future was recorded by a wrong clock, so it is not compared with timestamps.
            raise FrameRejected("incarnation", "an older incarnation of the node")

    def check_copy(self, tag: bytes, incarnation: bytes) -> None:
        """As `check`, for an incarnation that may have ended.

        :raises FrameRejected: with reason `incarnation` if there is a clone of the node, or an operator
            rejected the incarnation
        """
        if self.is_refused(tag, incarnation):
            raise FrameRejected("incarnation", "an operator rejected this copy of the node")
        if tag in self._fenced:
            # With `ended`, the signature of the frame is checked,
            # and `record_stale_frame` learns of a further copy.
            why = self._fenced[tag].why
            raise FrameRejected("incarnation", f"there are two copies of the node: {why}", ended=incarnation)

    def is_refused(self, tag: bytes, incarnation: bytes) -> bool:
        """Return whether an operator rejected an incarnation, or one that it follows."""
        return (tag, incarnation) in self._rejected

    @staticmethod
    def _successor(incarnations: list[_Incarnation], incarnation: bytes) -> _Incarnation | None:
        """Return the successor of an incarnation, or None if the incarnation is not known."""
        for place, entry in enumerate(incarnations):
            if entry.record.predecessor == incarnation:
                return entry
            if entry.record.incarnation == incarnation:
                return incarnations[place + 1] if place + 1 < len(incarnations) else None
        return None

    def record_stale_frame(self, tag: bytes, incarnation: bytes, hlc: Stamp, wall_ms: int) -> bool:
        """Record a frame with a valid signature from an incarnation that has ended.

        Returns whether it reveals a clone.

        It does if its timestamp is later than the start of the successor.
        Timestamps too far in the future are ignored, because the clock of the sender may have been ahead.
        """
        if stamp_ms(hlc) > wall_ms + SKEW_MS:
            return False
        incarnations = self._incarnations.get(tag, [])
        if tag in self._fenced:
            self._record_copy(self._fenced[tag], incarnations, incarnation, hlc)
            return False
        successor = self._successor(incarnations, incarnation)
        if successor is None or hlc < successor.since_hlc:
            return False
        newest = incarnations[-1].record.incarnation
        if newest == incarnation:
            return False
        self._fence(tag, "one continues although the other has replaced it", (incarnation, newest), wall_ms)
        return True

    @staticmethod
    def _record_copy(clone: _Clone, incarnations: list[_Incarnation], incarnation: bytes, hlc: Stamp) -> None:
        """Track a further copy of a cloned node.

        A replayed frame of a common ancestor does not count, because rejecting that ancestor would reject
        every copy.
        """
        if incarnation in clone.copies:
            first, last = clone.copies[incarnation]
            clone.copies[incarnation] = (first, max(last, hlc))
            return
        is_ancestor = any(entry.record.predecessor == incarnation for entry in incarnations)
        if stamp_ms(hlc) >= clone.found_ms and not is_ancestor and len(clone.copies) < COPIES_MAX:
            clone.copies[incarnation] = (hlc, hlc)

    def decide(self, refused: tuple[tuple[bytes, bytes], ...]) -> None:
        """Apply the decision of the voters about clones: the (tag, incarnation) of each rejected copy."""
        decided: dict[bytes, None] = {}
        for tag, incarnation in refused:
            if (tag, incarnation) in self._rejected:
                continue
            self._reject(tag, incarnation)
            kept = []
            # Go through the incarnations in the order of their starts,
            # so that successors come after their predecessors.
            for entry in self._incarnations.get(tag, []):
                if (tag, entry.record.predecessor) in self._rejected:
                    self._reject(tag, entry.record.incarnation)
                if (tag, entry.record.incarnation) not in self._rejected:
                    kept.append(entry)
            if tag in self._incarnations:
                self._incarnations[tag] = kept
            decided[tag] = None
        for tag in decided:
            # Copies that were not rejected, and still run, are found again.
            if (clone := self._fenced.pop(tag, None)) is not None and tag in self._incarnations:
                # The surviving copy becomes the newest incarnation.
                copies = clone.copies
                self._incarnations[tag].sort(key=lambda entry: entry.record.incarnation in copies)

    def _reject(self, tag: bytes, incarnation: bytes) -> None:
        self._rejected[tag, incarnation] = None
        while len(self._rejected) > REFUSED_MAX:
            self._rejected.popitem(last=False)

    def newest(self, tag: bytes) -> StartRecord | None:
        """Return the latest known start record of a node, or None."""
        incarnations = self._incarnations.get(tag)
        return incarnations[-1].record if incarnations else None
