"""One signature stands for a run of linked frames,
and somebody who has only their key cannot add to it or change it.
"""

from __future__ import annotations

from typing import Any

import pytest

from meshfold.core.errors import FrameRejected
from meshfold_security.frame import SIGNATURE_BYTES
from meshfold_security.linked_frames import link_to
from meshfold_security.stored import stored_address
from security.tests.parties import SECRET, Mesh


def linked(mesh: Mesh, previous: bytes, numbers: range, **changes: Any) -> list[bytes]:
    frames = [previous]
    for number in numbers:
        fields = {"first_seq": number, "payload": b"%d" % number * 200, "link": link_to(frames[-1])}
        frames.append(mesh.edge.seal(stored_address(SECRET), **(fields | changes)).whole())
    return frames[1:]


def unsigned(frame: bytes) -> bytes:
    """Return what a reader of the route could have made:
    the encryption is right, and the signature is not.
    """
    return frame[:-SIGNATURE_BYTES] + bytes(SIGNATURE_BYTES)


class Backlog:
    def __init__(self) -> None:
        self.mesh = Mesh()
        self.first = self.mesh.edge.seal(stored_address(SECRET)).whole()
        self.frames = linked(self.mesh, self.first, range(2, 6), compress=True)

    def open(self, frames: list[bytes]) -> list[bytes]:
        opened = self.mesh.hub.opener.open_linked(SECRET, self.first, frames, self.mesh.edge.identity)
        return [frame.payload[:1] for frame in opened]


def test_a_run_has_what_its_frames_have_alone() -> None:
    backlog = Backlog()
    opener = backlog.mesh.hub.opener
    sender = backlog.mesh.edge.identity
    alone = [opener.open_stored(SECRET, frame, sender, "sealed", payloads=True) for frame in backlog.frames]
    together = opener.open_linked(SECRET, backlog.first, backlog.frames, sender)
    assert [(frame.meta, frame.payload) for frame in together] == [
        (frame.meta, frame.payload) for frame in alone
    ]
    assert alone[0].meta == b"the metadata"


def test_a_forged_frame_is_returned_neither_at_the_end_nor_in_the_middle() -> None:
    backlog = Backlog()
    frames = backlog.frames
    forged = unsigned(linked(backlog.mesh, frames[0], range(3, 4), payload=b"forged")[0])
    followers = [unsigned(frame) for frame in linked(backlog.mesh, forged, range(4, 5))]
    for attempt in ([frames[0], forged], [frames[0], forged, *frames[2:]], [frames[0], forged, *followers]):
        with pytest.raises(FrameRejected, match="sig"):
            backlog.open(attempt)


def test_a_run_ends_at_a_gap_a_repeat_another_schema_and_any_changed_byte() -> None:
    backlog = Backlog()
    frames = backlog.frames
    other_schema = linked(backlog.mesh, frames[0], range(3, 4), schema_id=b"t" * 8)
    for rest in (frames[2:], frames[:1], other_schema):
        assert backlog.open([frames[0], *rest]) == [b"2"]
    for place in range(len(frames[1]) - SIGNATURE_BYTES):
        changed = bytearray(frames[1])
        changed[place] ^= 1
        assert backlog.open([frames[0], bytes(changed), *frames[2:]]) == [b"2"], place


def test_a_run_ends_when_its_frames_have_inflated_to_a_megabyte() -> None:
    backlog = Backlog()
    frames = linked(backlog.mesh, backlog.first, range(2, 12), payload=bytes(400_000), compress=True)
    assert len(backlog.open(frames)) == 3
