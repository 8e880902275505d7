"""The bytes of a connection become the same messages however the socket cuts them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from nats.aio.client import Client
from nats.errors import ProtocolError

from meshfold.core.ports import Message
from meshfold_mesh.transport.client import LINE_BYTES_MAX, MessageParser, _run_now

pytestmark = pytest.mark.slow


class Seen(Client):
    """Everything that a parser passes on, in order."""

    def __init__(self) -> None:
        super().__init__()
        self.all: list[object] = []
        note = self.all.append
        self.parser = MessageParser(
            self, lambda sid, message: note((sid, message)), lambda _: note("malformed")
        )

    async def _process_ping(self) -> None:
        self.all.append("ping")


COMMANDS: dict[bytes, object] = {
    b"PING\r\n": "ping",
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
        _run_now(seen.parser.parse(data[at : at + size]))
    assert seen.all == [COMMANDS[one] for one in commands]


@pytest.mark.parametrize(
    "command",
    [
        *(b"MSG a 1 " + size for size in (b"-1\r\n", b"x\r\n", b"99999999999\r\n", b"")),
        b"MSG\ta 1 99999999999\r\n",
        b"INFO {\r\n",
        b"x" * 5000 + b"\r\n",
    ],
    ids=range(7),
)
async def test_a_command_without_a_known_end_closes_the_connection(command: bytes) -> None:
    seen = Seen()
    with pytest.raises(ProtocolError):
        await seen.parser.parse(command)
        assert not command.endswith(b"\r\n")
        await seen.parser.parse(bytes(LINE_BYTES_MAX))
    assert not seen.all
