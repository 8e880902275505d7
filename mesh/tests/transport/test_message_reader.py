"""The bytes of a connection become the same messages however the socket cuts them."""

from __future__ import annotations

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshfold.core.ports import Message
from meshfold_mesh.transport.reader import LINE_BYTES_MAX, MessageReader


class Seen(asyncio.Protocol):
    """Everything that a reader passes on, in order."""

    def __init__(self) -> None:
        self.all: list[object] = []
        note = self.all.append
        self.reader = MessageReader(
            self,
            lambda sid, message: note((sid, message)),
            lambda _: note("malformed"),
            lambda: note("abort"),
        )

    def data_received(self, data: bytes) -> None:
        """Note another command."""
        self.all.append(data)


COMMANDS: dict[bytes, object] = {
    b"PING\r\n": b"PING\r\n",
    b"MSG a 1 0\r\n\r\n": (b"1", Message("a", b"")),
    b"MSG a\x0b7 2 r 8\r\n\r\nPING\r\n\r\n": (b"2", Message("a\x0b7", b"\r\nPING\r\n", "r")),
    b"HMSG a 3  16 16\r\nNATS/1.0 503\r\n\r\n\r\n": (b"3", Message("a", b"", "", {"Status": "503"}, 16)),
    b"HMSG a 4 r 20 21\r\nNATS/1.0\r\nK: a:b\r\n\r\nx\r\n": (b"4", Message("a", b"x", "r", {"K": "a:b"}, 20)),
    b"MSG \xff 1 1\r\nx\r\n": "malformed",
    b"HMSG a 1 1 2\r\nNx\r\n": "malformed",
}


@given(st.lists(st.sampled_from(sorted(COMMANDS))), st.integers(1, 80))
def test_any_cut_gives_the_same_messages(commands: list[bytes], size: int) -> None:
    seen = Seen()
    data = b"".join(commands)
    for at in range(0, len(data), size):
        seen.reader.feed(data[at : at + size])
    assert seen.all == [COMMANDS[one] for one in commands]


@pytest.mark.parametrize("size", [b"-1\r\n", b"x\r\n", b"99999999999\r\n", b""])
def test_a_command_without_a_known_end_closes_the_connection(size: bytes) -> None:
    seen = Seen()
    seen.reader.feed(b"MSG a 1 " + size + bytes(LINE_BYTES_MAX))
    assert seen.all == ["abort"]
