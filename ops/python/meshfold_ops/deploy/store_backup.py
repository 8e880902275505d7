"""Copies the streams of a mesh to a file and back, with the snapshot API of JetStream.

A single NATS server deletes its streams when it joins a cluster, so a backup is how the events get there. For
each stream, the file has one line of JSON with its configuration and state, and then the server's snapshot in
chunks. Each chunk follows its length in four bytes, and the last one is empty.
"""

import asyncio
import contextlib
import os
from collections.abc import AsyncGenerator, Collection, Iterator
from typing import IO, Any, Final, NamedTuple

import msgspec

from meshfold_core.errors import ConfigError, StoreUnavailable, TransportTimeout
from meshfold_core.ports.transport import Message
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.protocol.store import STREAM_REPLICAS, is_clustered
from meshfold_mesh.protocol.streams import DEFAULT_STREAM
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.transport import NatsTransport

__all__ = ("Restored", "back_up_store", "restore_store")

#: Seconds for which the server may be silent.
CALL_S: Final = 60.0
#: Seconds for which it may check a snapshot that it has received.
RESTORE_S: Final = 3600.0
#: Seconds for which a restore waits for a working store, for one query about it, and between two queries.
STREAM_S: Final = 120.0
PROBE_S: Final = 3.0
POLL_S: Final = 0.5
#: Seconds within which a cluster removes the stream of a failed upload, if it does so at all.
CLEANUP_S: Final = 6.0
UPLOAD_ATTEMPTS: Final = 3
CHUNK_BYTES: Final = 128 * 1024
HEAD_BYTES_MAX: Final = 1024 * 1024
CHUNK_BYTES_MAX: Final = 8 * CHUNK_BYTES
#: Attempts to replace the current stream, which the voters create again as soon as they miss it.
REPLACE_ATTEMPTS: Final = 20
#: JetStream's `err_code` if another stream has the subjects.
SUBJECTS_OVERLAP: Final = 10065


class Restored(NamedTuple):
    """The result of a restore."""

    messages: int
    #: by the alias of a stream in the backup: why it was not restored
    skipped: dict[str, str]


class _Head(msgspec.Struct):
    """The line before the snapshot of a stream."""

    config: dict[str, Any]
    state: dict[str, Any]
    is_last: bool


class _Refusal(msgspec.Struct):
    description: str = ""
    err_code: int = 0


class _Response(msgspec.Struct):
    """The fields that are used of all responses."""

    error: _Refusal | None = None
    streams: list[str] | None = None
    config: dict[str, Any] = {}
    state: dict[str, Any] = {}
    cluster: dict[str, Any] = {}
    deliver_subject: str = ""
    num_pending: int = 0


def _failed(why: str, err_code: int = 0) -> StoreUnavailable:
    return StoreUnavailable(
        f"JetStream refused: {why}",
        fix="check the NATS servers with `meshfold status --checks`, and run this command again",
        path="jetstream",
        because="unsure",
        err_code=err_code,
    )


class _Client:
    """A connection that may use the stream API."""

    def __init__(self, context: Context) -> None:
        self.inbox = f"_INBOX.{os.urandom(8).hex()}"
        self._subjects = Subjects(context.cluster)
        if context.login is not None:
            login = context.login
        elif context.authority_dir is not None:
            login = AuthorityFolder.open(context.authority_dir).store_login(self.inbox)
        else:
            raise ConfigError("only a voter may copy the store", fix="run this command on a voter")
        self.transport = NatsTransport(
            context.url,
            name="store",
            login=login if context.tls is None else login.over(context.tls),
            inbox_prefix=self.inbox,
        )

    def subject(self, alias: str) -> str:
        return self._subjects.in_stream(alias).every("s")

    def alias_in(self, config: dict[str, Any]) -> str | None:
        """Return the alias of a stream, or None if it belongs to another mesh."""
        for subject in map(str, config.get("subjects", ())):
            alias = subject.removesuffix(".s.>").partition("-")[2] or DEFAULT_STREAM
            if subject == self.subject(alias):
                return alias
        return None

    async def send(self, subject: str, data: bytes, timeout_s: float = CALL_S) -> _Response:
        message = await self.transport.request(subject, data, timeout_s=timeout_s)
        try:
            response = msgspec.json.decode(message.data or b"{}", type=_Response)
        except ValueError:
            raise _failed(message.data[:200].decode(errors="replace")) from None
        if response.error is not None:
            raise _failed(response.error.description, response.error.err_code)
        return response

    async def call(self, what: str, **body: object) -> _Response:
        return await self.send(f"$JS.API.STREAM.{what}", msgspec.json.encode(body) if body else b"")

    async def streams(self, subject: str) -> list[str]:
        return (await self.call("NAMES", subject=subject)).streams or []


@contextlib.asynccontextmanager
async def _connected(context: Context) -> AsyncGenerator[_Client]:
    client = _Client(context)
    try:
        await client.transport.connect()
        yield client
    finally:
        await client.transport.close()


async def back_up_store(context: Context, file: IO[bytes]) -> int:
    """Write all streams to a file, and return the number of their messages. The mesh can keep running.

    :raises ConfigError: if this machine is not a voter, or the mesh has no stream
    :raises StoreUnavailable, TransportTimeout: if the server fails; the file is then incomplete
    :raises OSError: if the file cannot be written
    """
    async with _connected(context) as client:
        aliases: dict[str, str] = {}
        for name in await client.streams(client.subject("*")):
            if (alias := client.alias_in((await client.call(f"INFO.{name}")).config)) is not None:
                aliases[name] = alias
        if not aliases:
            raise ConfigError("the store is empty, so there is nothing to back up")
        # The checkpoints come first, so that they are not ahead of the inputs and outputs in the backup.
        names = sorted(aliases, key=lambda name: aliases[name] != DEFAULT_STREAM)
        return sum([await _download(client, name, file, is_last=name == names[-1]) for name in names])


async def _download(client: _Client, name: str, file: IO[bytes], *, is_last: bool) -> int:
    # The server limits the chunks that have no reply yet.
    chunks = asyncio.Queue[Message]()
    inbox = f"{client.inbox}.snapshot.{name}"
    await client.transport.subscribe(inbox, chunks.put_nowait)
    started = await client.call(
        f"SNAPSHOT.{name}", deliver_subject=inbox, no_consumers=True, chunk_size=CHUNK_BYTES
    )
    file.write(msgspec.json.encode(_Head(started.config, started.state, is_last)) + b"\n")
    while True:
        try:
            async with asyncio.timeout(CALL_S):
                chunk = await chunks.get()
        except TimeoutError:
            raise TransportTimeout(
                "the server has stopped sending the store", subject=inbox, timeout_s=CALL_S
            ) from None
        if not chunk.data:
            break
        file.write(len(chunk.data).to_bytes(4) + chunk.data)
        if chunk.reply:
            await client.transport.publish(chunk.reply, b"")
    if (status := chunk.headers.get("Status", "204")) != "204":
        raise _failed(f"the snapshot has ended with the status {status}")
    file.write(bytes(4))
    return int(started.state["messages"])


def _invalid() -> ConfigError:
    return ConfigError(
        "this is not a backup of the store of this mesh, or it is incomplete",
        fix="pass a file from `meshfold store backup`",
    )


def _read_heads(client: _Client, file: IO[bytes]) -> Iterator[tuple[str, _Head]]:
    """Yield each stream with its alias. The caller reads its chunks."""
    while True:
        try:
            head = msgspec.json.decode(file.readline(HEAD_BYTES_MAX), type=_Head)
        except ValueError:
            raise _invalid() from None
        if (alias := client.alias_in(head.config)) is None:
            raise _invalid()
        yield alias, head
        if head.is_last:
            return


def _read_chunk(file: IO[bytes]) -> bytes:
    size = int.from_bytes(prefix := file.read(4))
    if len(prefix) < 4 or size > CHUNK_BYTES_MAX or len(chunk := file.read(size)) < size:
        raise _invalid()
    return chunk


async def restore_store(context: Context, file: IO[bytes], aliases: Collection[str]) -> Restored:
    """Replace the streams that the servers have lost since a backup with their copies.

    Nothing is deleted until the server has accepted all of these. The voters then begin new generations, and
    the producers store again what the backup does not have.

    :param aliases: the streams that the rules have
    :raises ConfigError: if this machine is not a voter, the file is no backup of this mesh, or none of its
        streams can be restored
    :raises StoreUnavailable, TransportTimeout: if the server fails, or rejects the backup
    :raises OSError: if the file cannot be read
    """
    async with _connected(context) as client:
        replicas = STREAM_REPLICAS if is_clustered(client.transport.server) else 1
        uploaded: dict[str, dict[str, Any]] = {}
        skipped: dict[str, str] = {}
        total = 0
        for alias, head in _read_heads(client, file):
            if alias not in aliases:
                skipped[alias] = f"the rules do not have the stream {alias}"
            elif await _working_stream(client, alias) == head.config["name"]:
                skipped[alias] = f"the store still has the stream {alias} that this backup was made of"
            else:
                uploaded[alias] = head.config = head.config | {"num_replicas": replicas}
                messages = await _upload_with_retries(client, head, file)
                if replicas > 1:
                    await _wait_for_replicas(client, head.config["name"], messages)
                total += messages
            while alias in skipped and _read_chunk(file):  # noqa: ASYNC110 - it yields while it reads
                await asyncio.sleep(0)
        if not uploaded:
            raise ConfigError(
                f"{', and '.join(skipped.values())}, so nothing was restored",
                fix="if the servers are being replaced, wait until all of them have restarted",
            )
        # The checkpoints come last, so that a consumer finds the inputs after its offset.
        for alias, config in reversed(uploaded.items()):
            await _replace(client, alias, config)
        return Restored(total, skipped)


async def _upload_with_retries(client: _Client, head: _Head, file: IO[bytes]) -> int:
    """The server abandons an upload without a response, for example after a pause of five seconds."""
    for _ in range(UPLOAD_ATTEMPTS - 1 if file.seekable() else 0):
        start = file.tell()
        with contextlib.suppress(TransportTimeout):
            return await _upload(client, head, file)
        file.seek(start)
    return await _upload(client, head, file)


async def _upload(client: _Client, head: _Head, file: IO[bytes]) -> int:
    """Create the stream of a backup, and return the number of its messages."""
    name = head.config["name"]
    # Under another subject, the mesh does not see the stream before it is complete.
    hidden = f"RESTORING_{name}"
    # A cluster removes the stream of a failed upload by its name and with a delay, which would hit this one.
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(CLEANUP_S):
            while await client.streams(hidden):  # noqa: ASYNC110 - the server sends no notification
                await asyncio.sleep(POLL_S)
    for unfinished in await client.streams(hidden):
        await client.call(f"DELETE.{unfinished}")
    config = head.config | {"subjects": [hidden]}
    upload = await client.call(f"RESTORE.{name}", config=config, state=head.state)
    try:
        while chunk := _read_chunk(file):
            await client.send(upload.deliver_subject, chunk)
    except ConfigError:
        # Otherwise the server waits for the rest, and rejects another attempt meanwhile.
        with contextlib.suppress(StoreUnavailable, TransportTimeout):
            await client.send(upload.deliver_subject, b"")
        raise
    restored = await client.send(upload.deliver_subject, b"", RESTORE_S)
    return int(restored.state["messages"])


async def _wait_for_replicas(client: _Client, name: str, messages: int) -> None:
    """Wait until each replica of a restored stream has all messages.

    A replica counts as current before it has begun to copy them, and a reader there would find nothing. The
    cluster places a consumer on a random replica, so the backlog of a consumer shows what that replica has.
    """
    complete: set[str] = set()
    config = {"ack_policy": "none", "num_replicas": 1, "mem_storage": True, "inactive_threshold": 10**9}
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(RESTORE_S), asyncio.timeout(STREAM_S) as silence:
            while len(complete) < STREAM_REPLICAS:
                consumer = os.urandom(8).hex()
                request = msgspec.json.encode({"stream_name": name, "config": config | {"name": consumer}})
                with contextlib.suppress(StoreUnavailable, TransportTimeout):
                    probe = await client.send(f"$JS.API.CONSUMER.CREATE.{name}.{consumer}", request, PROBE_S)
                    silence.reschedule(asyncio.get_running_loop().time() + STREAM_S)
                    if probe.num_pending >= messages and "leader" in probe.cluster:
                        complete.add(probe.cluster["leader"])
                await asyncio.sleep(POLL_S)
            return
    raise _failed("not all servers have confirmed their copy of the backup")


async def _working_stream(client: _Client, alias: str) -> str:
    """Wait until the voters have created a stream, and return its name.

    A server that has joined a cluster keeps its old stream for half a minute. Until it has deleted it,
    neither the voters nor a restore can create one.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(STREAM_S):
            while True:
                with contextlib.suppress(TimeoutError, StoreUnavailable, TransportTimeout):
                    async with asyncio.timeout(PROBE_S):
                        for name in await client.streams(client.subject(alias)):
                            cluster = (await client.call(f"INFO.{name}")).cluster
                            if not cluster or cluster.get("leader"):
                                return name
                await asyncio.sleep(POLL_S)
    raise _failed("the voters have not created a stream; if a server still has its old one, restart it")


async def _replace(client: _Client, alias: str, config: dict[str, Any]) -> None:
    """Delete the current stream, and give its subjects to the restored one."""
    for _ in range(REPLACE_ATTEMPTS):
        for current in await client.streams(client.subject(alias)):
            await client.call(f"DELETE.{current}")
        try:
            await client.call(f"UPDATE.{config['name']}", **config)
        except StoreUnavailable as error:
            if error.fields.get("err_code") != SUBJECTS_OVERLAP:
                raise
        else:
            return
    raise _failed("the voters keep creating a new stream")
