"""Key epochs, which determine the key that encrypts a route and when that key changes.

The keys form a tree. Each node of the tree is an address prefix and has a public epoch number. A key rotation
increments the epoch of one node and resets the epochs below it to 0. The new key cannot be derived from the
old keys of that node or of its descendants.

A frame identifies its key by a vector: the epochs of the root and of the six prefixes of its address. A
shreddable route has keys outside the tree, so its vector is OUTSIDE six times followed by the route's epoch.

Invariants:

- The epoch of a node only increases, and a vector always identifies the same key.
- The total size of the recorded rotations is bounded.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Literal

from meshfold_core.errors import FrameRejected
from meshfold_security.codec import Reader

__all__ = (
    "ANNOUNCED_MS_MAX",
    "DEPTH",
    "OUTSIDE",
    "OVERLAP_MS",
    "ZERO",
    "Epochs",
    "KeyRotation",
    "Vector",
    "pack_vector",
    "unpack_vector",
)

Vector = tuple[int, ...]
DEPTH: Final = 6
ZERO: Final[Vector] = (0,) * (DEPTH + 1)
#: Marks the vector of a route outside the tree. No node of the tree can have this epoch.
OUTSIDE: Final = 65_535
#: The highest epoch of a node. A further rotation applies to its parent instead.
EPOCH_MAX: Final = OUTSIDE - 1
#: How long frames of an epoch are accepted after the next one has begun,
#: because a sender may have been disconnected.
OVERLAP_MS: Final = 60_000
#: Maximum size of the rotations in a policy record,
#: so that the record fits into one message together with the revocations.
ROTATIONS_BYTES_MAX: Final = 320 * 1024
#: New epochs are announced a few seconds before they begin, and never earlier than this.
ANNOUNCED_MS_MAX: Final = 10_000
_FORWARD_MS: Final = 2**63
_CLASSES: Final = 3


def pack_vector(vector: Vector) -> bytes:
    """Encode a vector as the 14 bytes in the header of a frame."""
    return struct.pack(">7H", *vector)


def unpack_vector(raw: bytes) -> Vector:
    """Decode the vector in the header of a frame."""
    return struct.unpack(">7H", raw)


@dataclass(frozen=True, slots=True)
class KeyRotation:
    """A key rotation: a node of the tree gets a new epoch.

    `kc` contains the commitments to its new keys, for the classes m (metadata), d (payload) and x (debug).
    """

    path: tuple[str, ...]
    epoch: int
    activate_ms: int
    policy_epoch: int
    kc: tuple[bytes, ...] = (bytes(32),) * _CLASSES
    shreddable: bool = False
    #: the epochs of the nodes above it at that time
    above: Vector = ()

    @property
    def vector(self) -> Vector:
        """The epochs from the root to this node."""
        return (OUTSIDE,) * DEPTH + (self.epoch,) if self.shreddable else (*self.above, self.epoch)

    @property
    def shredded(self) -> bool:
        """Whether the voters have erased the keys of this epoch. The commitments are then zeros."""
        return self.shreddable and not any(map(any, self.kc))

    @property
    def size_bytes(self) -> int:
        """The length of the encoded rotation."""
        return 2 + sum(len(token) + 1 for token in self.path) + 2 * (len(self.path) + 1) + 12 + 32 * _CLASSES

    def encode(self) -> bytes:
        """Encode the rotation. The layout, with sizes in bytes:

        flags 1 | n_tokens 1 | path | epochs u16 x (n_tokens + 1) | activate_ms 8 | policy_epoch 4 | kc 3 x 32
        """
        path = b"".join(bytes([len(token)]) + token.encode() for token in self.path)
        vector = struct.pack(f">{len(self.path) + 1}H", *self.vector)
        head = bytes([int(self.shreddable), len(self.path)]) + path + vector
        return head + struct.pack(">QI", self.activate_ms, self.policy_epoch) + b"".join(self.kc)

    @classmethod
    def read(cls, reader: Reader) -> KeyRotation:
        """Read a rotation from a record.

        :raises FrameRejected: with reason `short`, `format` or `epoch`
        """
        flags, n_tokens = reader.unpack(">BB")
        if flags > 1 or n_tokens > DEPTH or (flags and n_tokens != DEPTH):
            raise FrameRejected("format", "a key rotation with unknown flags or a path of a wrong length")
        path = tuple(reader.text() for _ in range(n_tokens))
        vector: Vector = reader.unpack(f">{n_tokens + 1}H")
        activate_ms, policy_epoch = reader.unpack(">QI")
        kc = tuple(reader.take(32) for _ in range(_CLASSES))
        if flags:
            if vector[:-1] != (OUTSIDE,) * DEPTH:
                raise FrameRejected("epoch", "the vector of a shreddable route is not valid")
            return cls(path, vector[-1], activate_ms, policy_epoch, kc, True)
        if max(vector) > EPOCH_MAX:
            raise FrameRejected("epoch", f"an epoch above {EPOCH_MAX}")
        return cls(path, vector[-1], activate_ms, policy_epoch, kc, False, vector[:-1])


@dataclass(frozen=True)
class Epochs:
    """All key rotations, in their order.

    The object is immutable: methods that add a rotation return a new one.
    """

    rotations: tuple[KeyRotation, ...] = ()
    _lines: dict[tuple[str, ...], tuple[tuple[int, Vector], ...]] = field(
        default_factory=dict[tuple[str, ...], tuple[tuple[int, Vector], ...]], compare=False, repr=False
    )

    def timeline(self, tokens: tuple[str, ...]) -> tuple[tuple[int, Vector], ...]:
        """Return the epochs of the node at `tokens` as (begin in ms, vector), in order.

        Cached, because every frame needs it.
        """
        line = self._lines.get(tokens)
        if line is None:
            line = self._lines[tokens] = self._timeline(tokens)
        return line

    def _timeline(self, tokens: tuple[str, ...]) -> tuple[tuple[int, Vector], ...]:
        size = len(tokens) + 1
        line: list[tuple[int, Vector]] = [(0, (0,) * size)]
        own = sorted(
            (rotation for rotation in self.rotations if rotation.shreddable and rotation.path == tokens),
            key=lambda rotation: rotation.epoch,
        )
        for rotation in own or self.rotations:
            if rotation.shreddable and not own:
                continue
            if tokens[: len(rotation.path)] == rotation.path:
                line.append((rotation.activate_ms, (rotation.vector + (0,) * size)[:size]))
        return tuple(line[1:] if own else line)

    def begun_by(self, now_ms: int) -> Epochs:
        """Return a copy in which epochs that would begin too late begin now.

        An epoch that begins more than `ANNOUNCED_MS_MAX` from now was announced by a voter whose
        clock is ahead.
        """
        late_ms = now_ms + ANNOUNCED_MS_MAX
        if all(rotation.activate_ms <= late_ms for rotation in self.rotations):
            return self
        return Epochs(
            tuple(
                replace(rotation, activate_ms=now_ms) if rotation.activate_ms > late_ms else rotation
                for rotation in self.rotations
            )
        )

    def vector(self, tokens: tuple[str, ...], at_ms: int) -> Vector:
        """Return the vector that a sender uses at a time, in ms since 1970."""
        return self.span(tokens, at_ms)[0]

    def span(self, tokens: tuple[str, ...], at_ms: int) -> tuple[Vector, int, int]:
        """Return the vector that a sender uses at a time, and the start and end of its use.

        All times are in ms since 1970.
        """
        line = self.timeline(tokens)
        current = line[0][1]
        since_ms = 0
        until_ms = _FORWARD_MS
        for from_ms, vector in line:
            if from_ms <= at_ms:
                current = vector
                since_ms = from_ms
                until_ms = _FORWARD_MS
            elif until_ms == _FORWARD_MS:
                until_ms = from_ms
        return current, since_ms, until_ms

    def outside(self, tokens: tuple[str, ...]) -> bool:
        """Return whether the route at `tokens` has keys outside the tree."""
        return self.timeline(tokens)[0][1][0] == OUTSIDE

    def classify(
        self, tokens: tuple[str, ...], vector: Vector, sent_ms: int, now_ms: int
    ) -> Literal["known", "next", "no"]:
        """Return what to do with a frame that names `vector`.

        `known`: open it. `next`: keep it for a moment, because it uses the next epoch, which has not been
        announced here yet. `no`: reject it.
        """
        line = self.timeline(tokens)
        for place, (_, known) in enumerate(line):
            if known == vector:
                ends_ms = line[place + 1][0] + OVERLAP_MS if place + 1 < len(line) else _FORWARD_MS
                return "known" if sent_ms <= ends_ms and now_ms <= ends_ms else "no"
        return "next" if _follows(line[-1][1], vector) else "no"

    def next_of(self, path: tuple[str, ...]) -> tuple[tuple[str, ...], Vector]:
        """Return the node and its new vector for a key rotation at `path`.

        If the node is at its last epoch, its parent is rotated instead.
        """
        last = self.timeline(path)[-1][1]
        while last[-1] >= EPOCH_MAX and path:
            path = path[:-1]
            last = last[:-1]
        if last[-1] >= EPOCH_MAX:
            raise FrameRejected(
                "epoch", "the root is at its last epoch, so no further key rotation is possible"
            )
        return path, (*last[:-1], last[-1] + 1)

    @property
    def size_bytes(self) -> int:
        """The size of all rotations in a policy record, in bytes."""
        return sum(rotation.size_bytes for rotation in self.rotations)

    def with_rotations(self, fresh: Sequence[KeyRotation], now_ms: int) -> Epochs:
        """Return a copy with further rotations, and without those that no frame can use any more.

        If there is too little space, all replaced epochs are removed, even if frames that use them are still
        in flight. A rotation of the root, or one that replaces another, is always possible, because
        revocations need them.

        :raises FrameRejected: with reason `limit` if too many nodes have been rotated;
            rotate a node above them then
        """
        rotation = Epochs((*self.rotations, *fresh))
        kept = rotation._without_ended(now_ms - 2 * OVERLAP_MS)
        if kept.size_bytes > ROTATIONS_BYTES_MAX:
            kept = rotation._without_ended(now_ms)
        if kept.size_bytes > max(ROTATIONS_BYTES_MAX, self.size_bytes) and all(
            rotation.path for rotation in fresh
        ):
            raise FrameRejected(
                "limit",
                (
                    f"the key rotations would need more than {ROTATIONS_BYTES_MAX} bytes;"
                    " rotate the keys of a shorter prefix"
                ),
            )
        return kept

    def with_shredded(self, rotation: KeyRotation) -> Epochs:
        """Return a copy that records that the keys of an epoch outside the tree were erased.

        If there is too little space, the oldest such records are removed.
        """
        others = [
            known
            for known in self.rotations
            if (known.path, known.vector) != (rotation.path, rotation.vector)
        ]
        made = Epochs((replace(rotation, kc=(bytes(32),) * _CLASSES), *others))
        while made.size_bytes > ROTATIONS_BYTES_MAX and (
            old := [known for known in others if known.shredded]
        ):
            others.remove(old[-1])
            made = Epochs((made.rotations[0], *others))
        return made

    def _without_ended(self, before_ms: int) -> Epochs:
        """Return a copy without the rotations that were replaced by that time, at the same node or above it.

        Records of erased keys are kept, because nodes that were offline still have to erase theirs.
        """
        kept: list[KeyRotation] = []
        #: (outside the tree, path) of the nodes that were rotated by that time
        rotation: set[tuple[bool, tuple[str, ...]]] = set()
        for candidate in reversed(self.rotations):
            above = range(len(candidate.path) if candidate.shreddable else 0, len(candidate.path) + 1)
            if candidate.shredded or not any(
                (candidate.shreddable, candidate.path[:size]) in rotation for size in above
            ):
                kept.append(candidate)
            if candidate.activate_ms <= before_ms:
                rotation.add((candidate.shreddable, candidate.path))
        return Epochs(tuple(reversed(kept)))


def _follows(last: Vector, vector: Vector) -> bool:
    """Return whether `vector` directly follows `last`.

    That is the case if one epoch is incremented, those above it are equal, and those below it are 0.
    """
    for place, (old, new) in enumerate(zip(last, vector, strict=True)):
        if old != new:
            outside = last[0] == OUTSIDE
            return new == old + 1 and (outside or not any(vector[place + 1 :]))
    return False
