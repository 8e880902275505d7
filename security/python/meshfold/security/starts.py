"""Start records (SR1): they order the incarnations of a node, and reveal clones.

An incarnation is one run of a node's process. At each start, a node signs a start record. Layout, with sizes in bytes:

magic 'SR' | version 1 | cluster 16 | node_pub 32 | incarnation 8 | predecessor 8 (zeros: the first) | hlc 8
| signature 64 over "MF1 start" NUL the rest

Each record names the incarnation before it, and is on disk before the node sends its first frame. `hlc` is the time of the start.
If the clock was set back, it is one more than in the record before. It orders the incarnations only; frames with earlier
timestamps are accepted.

A clone is a second copy of the same keys. It shows in two ways: an incarnation sends frames after its successor has started, or
two incarnations name the same predecessor. It is then unknown which copy is the right one, so both are refused until an operator
decides. After that, the other copy is refused, and all incarnations that follow it.
"""

from __future__ import annotations

import struct
from collections import OrderedDict
from dataclasses import dataclass
from typing import Final

from meshfold.core.errors import FrameRejected
from meshfold.security.codec import Reader
from meshfold.security.identity import SKEW_MS
from meshfold.security.keys import NodeKeys, tag_of, verify

__all__ = ("START_OVERLAP_MS", "StartBook", "StartRecord")

DOMAIN: Final = b"MF1 start"
FIRST: Final = bytes(8)
#: How long frames of an incarnation are accepted after its successor became known, because they may still be in flight.
START_OVERLAP_MS: Final = 60_000
NODES_MAX: Final = 16_384
LIVES_EACH_MAX: Final = 64
#: How many refused incarnations are remembered. This is more than a policy can contain; the oldest are dropped first.
REFUSED_MAX: Final = 8192
_FORM: Final = ">2sB16s32s8s8sQ"


@dataclass(frozen=True, slots=True)
class StartRecord:
    """The start of an incarnation of a node."""

    node_pub: bytes
    incarnation: bytes
    predecessor: bytes
    hlc: int
    raw: bytes

    @property
    def tag(self) -> bytes:
        """The tag of the node."""
        return tag_of(self.node_pub)

    @classmethod
    def issue(
        cls, keys: NodeKeys, cluster: bytes, incarnation: bytes, predecessor: bytes, hlc: int
    ) -> StartRecord:
        """Create a start record and sign it."""
        body = struct.pack(_FORM, b"SR", 1, cluster, keys.node_pub, incarnation, predecessor, hlc)
        return cls(keys.node_pub, incarnation, predecessor, hlc, body + keys.sign(DOMAIN, body))

    @classmethod
    def parse(cls, raw: bytes, *, cluster: bytes) -> StartRecord:
        """Parse a record and verify its signature.

        :raises FrameRejected: if the record is malformed, belongs to another mesh, or is not signed by the node that it names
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


@dataclass(frozen=True, slots=True)
class _Life:
    record: StartRecord
    #: when this node received the record, in ms of the monotonic clock
    noted_ms: int


class StartBook:
    """The known incarnations of all nodes. Decides which incarnation may send frames."""

    def __init__(self) -> None:
        self._lives: OrderedDict[bytes, list[_Life]] = OrderedDict()
        #: tag -> why both copies are refused, and their incarnations
        self._fenced: dict[bytes, tuple[str, bytes, bytes]] = {}
        #: (tag, incarnation) that an operator refused, and those that followed it, oldest first
        self._refused: OrderedDict[tuple[bytes, bytes], None] = OrderedDict()

    @property
    def fenced(self) -> dict[bytes, str]:
        """The nodes of which two copies were seen, with the reason, by tag."""
        return {tag: why for tag, (why, _, _) in self._fenced.items()}

    def rival(self, tag: bytes, incarnation: bytes) -> bytes | None:
        """Return the incarnation of the other copy if this one belongs to a clone, or None."""
        _, first, other = self._fenced.get(tag, ("", b"", b""))
        return {first: other, other: first}.get(incarnation)

    def note(self, record: StartRecord, mono_ms: int) -> bool:
        """Add a start record, and return whether it was new. Two records with the same predecessor reveal a clone.

        :param mono_ms: the monotonic clock, in ms
        """
        if (record.tag, record.incarnation) in self._refused:
            return False
        if (record.tag, record.predecessor) in self._refused:
            self._refuse(record.tag, record.incarnation)
            return True
        lives = self._lives.setdefault(record.tag, [])
        known = [life.record for life in lives]
        if any(other.incarnation == record.incarnation for other in known):
            return False
        for other in known:
            if other.predecessor == record.predecessor:
                both = f"{other.incarnation.hex()} and {record.incarnation.hex()}"
                why = f"two incarnations follow {record.predecessor.hex()}: {both}"
                self._fenced[record.tag] = why, other.incarnation, record.incarnation
        lives.append(_Life(record, mono_ms))
        lives.sort(key=lambda life: life.record.hlc)
        del lives[:-LIVES_EACH_MAX]
        self._lives.move_to_end(record.tag)
        while len(self._lives) > NODES_MAX:
            self._lives.popitem(last=False)
        return True

    def check(self, tag: bytes, incarnation: bytes, hlc: int | None, wall_ms: int, mono_ms: int) -> None:
        """Check whether an incarnation of a node may send a frame. Changes nothing.

        :param hlc: the timestamp of the frame; None to ignore it
        :param wall_ms: the wall clock of this node, in ms
        :param mono_ms: the monotonic clock of this node, in ms
        :raises FrameRejected: with reason `incarnation` if there is a clone of the node, if an operator refused the incarnation,
            or if it has ended
        """
        if (tag, incarnation) in self._refused:
            raise FrameRejected("incarnation", "an operator refused this copy of the node")
        if tag in self._fenced:
            raise FrameRejected("incarnation", f"there are two copies of the node: {self._fenced[tag][0]}")
        lives = self._lives.get(tag)
        if not lives or incarnation == lives[-1].record.incarnation:
            return
        successor = self._successor(lives, incarnation)
        if successor is not None:
            late = hlc is not None and hlc >= successor.record.hlc
            if late or mono_ms > successor.noted_ms + START_OVERLAP_MS:
                raise FrameRejected(
                    "incarnation", "the incarnation of the sender has ended", ended=incarnation
                )
        elif hlc is not None and hlc < lives[-1].record.hlc <= wall_ms << 16:
            # A start in the future was recorded by a wrong clock, so it is not compared with timestamps.
            raise FrameRejected("incarnation", "an older incarnation of the node")

    @staticmethod
    def _successor(lives: list[_Life], incarnation: bytes) -> _Life | None:
        """Return the successor of an incarnation, or None if the incarnation is not known."""
        for place, life in enumerate(lives):
            if life.record.predecessor == incarnation:
                return life
            if life.record.incarnation == incarnation:
                return lives[place + 1]
        return None

    def spoke(self, tag: bytes, incarnation: bytes, hlc: int, wall_ms: int) -> bool:
        """Record a frame with a valid signature from an incarnation that has ended. Returns whether it reveals a clone.

        It does if its timestamp is later than the start of the successor. Timestamps too far in the future are ignored, because
        the clock of the sender may have been ahead.
        """
        if hlc >> 16 > wall_ms + SKEW_MS:
            return False
        for life in self._lives.get(tag, []):
            started = life.record
            if started.predecessor == incarnation and hlc >= started.hlc and tag not in self._fenced:
                self._fenced[tag] = (
                    f"{incarnation.hex()} continues although {started.incarnation.hex()} has replaced it",
                    incarnation,
                    started.incarnation,
                )
                return True
        return False

    def decide(self, refused: tuple[tuple[bytes, bytes], ...]) -> None:
        """Apply the decision of the voters about clones: the (tag, incarnation) of each refused copy."""
        for tag, incarnation in refused:
            if (tag, incarnation) in self._refused:
                continue
            self._refuse(tag, incarnation)
            kept = []
            # Go through the incarnations in the order of their starts, so that successors come after their predecessors.
            for life in self._lives.get(tag, []):
                if (tag, life.record.predecessor) in self._refused:
                    self._refuse(tag, life.record.incarnation)
                if (tag, life.record.incarnation) not in self._refused:
                    kept.append(life)
            if tag in self._lives:
                self._lives[tag] = kept
            if any((tag, rival) in self._refused for rival in self._fenced.get(tag, ())[1:]):
                del self._fenced[tag]

    def _refuse(self, tag: bytes, incarnation: bytes) -> None:
        self._refused[tag, incarnation] = None
        while len(self._refused) > REFUSED_MAX:
            self._refused.popitem(last=False)

    def newest(self, tag: bytes) -> StartRecord | None:
        """Return the latest known start record of a node, or None."""
        lives = self._lives.get(tag)
        return lives[-1].record if lives else None
