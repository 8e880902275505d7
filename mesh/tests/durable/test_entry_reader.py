"""`EntryReader` with a server that the test plays."""

import asyncio
from types import SimpleNamespace
from typing import Any

from meshfold.core.ports import Message
from meshfold_core.model.problems import Problems
from meshfold_mesh.durable.client.entry_reader import EntryReader
from meshfold_mesh.protocol.store import FollowResponse, StreamOffset

FIRST_ENTRY = Message("entries", b"first", "$JS.ACK.stream.consumer.1.1.1.1000.0")


async def test_a_message_for_a_consumer_that_was_given_up_is_read_from_the_next_one() -> None:
    inboxes: list[Any] = []
    stream_offsets: list[StreamOffset] = []

    async def subscribe(subject: str, deliver: Any) -> None:
        inboxes.append(deliver)

    async def create(inbox: str, after: StreamOffset) -> FollowResponse:
        stream_offsets.append(after)
        return FollowResponse(1)

    me: Any = SimpleNamespace(identity=SimpleNamespace(tag=b"me"))
    connection: Any = SimpleNamespace(
        subjects=SimpleNamespace(inbox=lambda tag: "inbox"), transport=SimpleNamespace(subscribe=subscribe)
    )
    jetstream: Any = SimpleNamespace(outages=0)
    reader = EntryReader(me, connection, Problems("me"), jetstream, create, StreamOffset())
    await reader.open()

    jetstream.outages += 1
    asyncio.get_running_loop().call_soon(inboxes[0], FIRST_ENTRY)
    assert await reader.poll() is None

    await reader.open()
    inboxes[1](FIRST_ENTRY)
    entry = await reader.poll()
    assert entry is not None and entry.seq == 1
    assert stream_offsets == [StreamOffset(), StreamOffset()]
