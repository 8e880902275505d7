"""One signature stands for a run of linked frames,
and somebody who has only their key cannot add to it or change it.
"""

from typing import Any
from unittest.mock import patch

from meshfold_native import WriterKeys, link_to
from meshfold_security import Header, Opened
from meshfold_security.compress import unpack
from meshfold_security.frame import SIGNATURE_BYTES
from meshfold_security.stored import stored_address
from security.tests.entries import open_together, verified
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

    def alone(self, frame: bytes, *, payloads: bool = True) -> Opened:
        sender = self.mesh.edge.identity
        return self.mesh.hub.opener.open_stored(SECRET, frame, sender, "sealed", payloads=payloads)

    def keys(self, *, payloads: bool = True) -> WriterKeys:
        return self.mesh.hub.opener.keys_of_writer(
            SECRET, Header.parse(self.first), self.mesh.edge.identity, payloads=payloads
        )

    def open(self, frames: list[bytes]) -> list[bytes]:
        keys = self.keys()
        return [(payload or b"")[:1] for *_, payload in open_together((keys, frame) for frame in frames)[0]]


def test_a_run_has_what_its_frames_have_alone() -> None:
    backlog = Backlog()
    for payloads in (True, False):
        keys = backlog.keys(payloads=payloads)
        alone = [backlog.alone(frame, payloads=payloads) for frame in backlog.frames]
        contents, opened = open_together((keys, frame) for frame in backlog.frames)
        assert contents == [(frame.header, frame.meta, frame.payload) for frame in alone]
        assert (alone[0].meta, opened.signatures, opened.stop) == (b"the metadata", 1, "end")


def test_a_forged_frame_is_returned_neither_at_the_end_nor_in_the_middle() -> None:
    backlog = Backlog()
    frames = backlog.frames
    forged = unsigned(linked(backlog.mesh, frames[0], range(3, 4), payload=b"forged")[0])
    followers = [unsigned(frame) for frame in linked(backlog.mesh, forged, range(4, 5))]
    for attempt in ([frames[0], forged], [frames[0], forged, *frames[2:]], [frames[0], forged, *followers]):
        assert backlog.open(attempt) == []


def test_each_chain_has_its_own_signature_checked_and_a_bad_one_spares_earlier_frames() -> None:
    one, other = Backlog(), Backlog()
    keys, other_keys = one.keys(), other.keys()
    first, second, _, fourth = ((keys, frame) for frame in one.frames)
    between = other_keys, other.frames[0]
    contents, opened = open_together([first, between, second, fourth])
    assert (len(contents), opened.signatures, opened.suspect) == (4, 3, None)
    contents, opened = open_together([first, (other_keys, unsigned(between[1])), second])
    assert (len(contents), opened.stop) == (1, "forged")
    assert opened.suspect is not None
    assert opened.suspect.keys is other_keys


def test_a_run_ends_before_a_frame_that_needs_other_keys() -> None:
    one, other = Backlog(), Backlog()
    keys = one.keys()
    contents, opened = open_together([(keys, one.frames[0]), (keys, other.frames[0]), (keys, one.frames[1])])
    assert (len(contents), opened.stop) == (1, "key")


def test_a_run_ends_before_plaintext() -> None:
    backlog = Backlog()
    plain = linked(backlog.mesh, backlog.frames[0], range(3, 4), secrecy="none")
    assert backlog.open([backlog.frames[0], *plain]) == [b"2"]


def test_a_run_ends_at_any_changed_byte() -> None:
    backlog = Backlog()
    frames = backlog.frames
    for place in range(len(frames[1])):
        changed = bytearray(frames[1])
        changed[place] ^= 1
        assert backlog.open([frames[0], bytes(changed), *frames[2:]]) in ([], [b"2"]), place


def test_a_frame_is_inflated_only_when_it_is_taken() -> None:
    backlog = Backlog()
    frames = linked(backlog.mesh, backlog.first, range(2, 12), payload=bytes(400_000), compress=True)
    with patch("meshfold_security.open.unpack", wraps=unpack) as inflate:
        keys = backlog.keys()
    opened, _ = verified((keys, frame) for frame in frames)
    assert (opened.stop, inflate.call_count) == ("end", 0)
    assert (opened.first() or ())[2] == bytes(400_000)
    assert inflate.call_count == 1
