"""The JetStream API calls for a stream of the mesh. Only voters may make them.

A cluster that has lost a server is degraded: its API may have no leader although the stream has one, and for
minutes it assigns new consumers to the dead server. Consumers are then created as `direct` consumers, which
need only the stream's leader.

Members can store any number of subjects of any length, including next to a route's subjects. No call
therefore requests the subjects that match a wildcard, and a consumer has exact subjects, a flow
control window or a limit for each pull. A server disconnects a client to which it has too much to send.
"""

import asyncio
import os
import re
from collections.abc import Callable, Coroutine, Sequence
from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from meshfold_core.concurrency.tasks import first_of
from meshfold_core.errors import StoreUnavailable, TransportTimeout
from meshfold_mesh.durable.client.consumer_buffer import WINDOW_MESSAGES
from meshfold_mesh.durable.client.entry_reader import HEARTBEAT_S, WINDOWED_HEARTBEAT_S
from meshfold_mesh.durable.client.jetstream import (
    NO_CONSUMER,
    NO_MESSAGE,
    NO_PLACEMENT,
    NO_STREAM,
    NOT_CLUSTERED,
    SUBJECTS_OVERLAP,
    TOO_MANY_CONSUMERS,
    JetStream,
    not_enabled,
)
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.store import (
    PULL_UNUSED_S,
    STREAM_REPLICAS,
    PullEntries,
    StreamOffset,
    is_clustered,
)
from meshfold_mesh.protocol.streams import DEFAULT_STREAM

__all__ = ("StoreStream", "StoredMessage", "StreamInfo")


#: Timeout of one call, in seconds.
CALL_S: Final = 3.0
#: Seconds after which the server removes a consumer that nobody listens to.
UNUSED_S: Final = 5
#: Seconds after which the window of a consumer moves on, if all its acknowledgements were lost.
UNACKNOWLEDGED_S: Final = 30
#: A replica that has been silent for this long counts as offline.
OFFLINE_NS: Final = 5 * 10**9
#: Consumers of the stream. Without a number, the server allows 1,000.
STREAM_CONSUMERS_MAX: Final = 32_768
#: If a cluster does not respond to a reader's call within the first time, it counts as degraded for the
#: second. Both are in seconds.
PROMPT_S: Final = 0.3
DEGRADED_S: Final = 180.0
#: The seconds after which such a call to a degraded cluster is retried, because the cluster drops calls
#: during an election.
RESEND_S: Final = 0.15
#: If a reader's offset cannot be looked up, it starts this much earlier. The servers' clocks must agree
#: within this margin.
SLACK_NS: Final = 10 * 10**9
#: A server that joins a cluster deletes its old stream 30 s after its start, but never if it is applying a
#: request at that moment. So no other stream is requested for this many seconds after it has rejected one.
ORPHAN_CHECK_S: Final = 35.0


def _malformed(what: object) -> StoreUnavailable:
    return StoreUnavailable(f"JetStream gave no usable answer: {what}", path="jetstream", because="unsure")


def _parse_time(text: str) -> int:
    """Return ns since 1970. `datetime` alone would drop the last three digits."""
    match = re.fullmatch(r"([^.Z]+)(?:\.(\d{1,9}))?Z", text)
    try:
        seconds = datetime.fromisoformat(f"{match[1]}Z" if match else "").timestamp()
    except ValueError:
        raise _malformed(text[:40]) from None
    assert match is not None
    return int(seconds) * 10**9 + int((match[2] or "").ljust(9, "0"))


def _format_time(time_ns: int) -> str:
    seconds, rest = divmod(time_ns, 10**9)
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}.{rest:09}Z"


class StoredMessage(msgspec.Struct):
    """A message of the stream."""

    seq: int
    time: str
    data: bytes = b""

    @property
    def time_ns(self) -> int:
        """When it was stored, by the broker's clock."""
        return _parse_time(self.time)


class _State(msgspec.Struct):
    last_seq: int
    messages: int
    size_bytes: int = msgspec.field(name="bytes")
    #: messages by subject
    subjects: dict[str, int] = {}


class _Replica(msgspec.Struct):
    name: str = ""
    offline: bool = False
    current: bool = False
    #: the time since the leader last heard from it
    active_ns: int = msgspec.field(default=0, name="active")

    @property
    def is_offline(self) -> bool:
        return self.offline or not (self.current or self.active_ns) or self.active_ns > OFFLINE_NS


class _Cluster(msgspec.Struct):
    leader: str = ""
    leader_since: str | None = None
    replicas: list[_Replica] | None = None


class _Settings(msgspec.Struct):
    num_replicas: int | None = None
    max_bytes: int | None = None


class StreamInfo(msgspec.Struct, kw_only=True):
    """The configuration and state of the stream."""

    settings: _Settings = msgspec.field(name="config")
    state: _State
    ts: str
    cluster: _Cluster | None = None

    @property
    def offline_replicas(self) -> list[str]:
        """The servers with a replica that the leader has not heard lately."""
        replicas = self.cluster.replicas if self.cluster is not None else None
        return [replica.name for replica in replicas or () if replica.is_offline]

    @property
    def removed(self) -> int:
        """How many messages were deleted or lost."""
        return self.state.last_seq - self.state.messages

    @property
    def now_ns(self) -> int:
        """The broker's clock."""
        return _parse_time(self.ts)


class _Delivered(msgspec.Struct):
    consumer_seq: int = 0


class _Filter(msgspec.Struct):
    filter_subjects: list[str] | None = None


class _ApiResponse(msgspec.Struct):
    """The fields that are used of all other responses."""

    streams: list[str] | None = None
    consumers: list[str] | None = None
    message: StoredMessage | None = None
    num_pending: int = 0
    purged: int = 0
    delivered: _Delivered = msgspec.field(default_factory=_Delivered)
    config: _Filter = msgspec.field(default_factory=_Filter)


class StoreStream:
    """One stream of the mesh. All calls raise the same errors as `JetStream.request`.

    A new stream gets a new name, and writers name the stream that they expect, so no writer continues in an
    empty stream without noticing.
    """

    def __init__(self, me: ThisNode, connection: BrokerConnection, jetstream: JetStream, alias: str) -> None:
        self._me = me
        self._connection = connection
        self._loop = asyncio.get_running_loop()
        self.jetstream = jetstream
        self.alias = alias
        self.subjects = connection.subjects.in_stream(alias)
        self._degraded_until = 0.0
        self._create_at = 0.0
        #: the server does not list them
        self._direct: set[str] = set()

    def problem(self, text: str) -> str:
        """Return the subject or text of a problem, with the alias of this stream unless it is the default."""
        return text if self.alias == DEFAULT_STREAM else f"{text} (stream {self.alias})"

    @property
    def _degraded(self) -> bool:
        return self._loop.time() < self._degraded_until

    @property
    def is_clustered(self) -> bool:
        """Whether the server is part of a cluster."""
        return is_clustered(self._connection.transport.server)

    @property
    def _subjects(self) -> list[str]:
        return [self.subjects.every(kind) for kind in ("s", "sp")]

    async def _call[T](self, what: str, kind: type[T], timeout_s: float = CALL_S, /, **body: object) -> T:
        transport = self._connection.transport
        try:
            return await self.jetstream.request(f"$JS.API.{what}", msgspec.json.encode(body), kind, timeout_s)
        except TransportTimeout:
            if transport.connected and not transport.server.get("jetstream"):
                raise not_enabled() from None
            raise

    async def _promptly[T](self, call: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Make a call that a reader waits for. It must be idempotent."""
        if not self.is_clustered:
            return await call()

        async def later(seconds: float) -> T:
            await asyncio.sleep(seconds)
            return await call()

        if self._degraded:
            return await first_of(*(later(at * RESEND_S) for at in range(int(CALL_S / RESEND_S))))
        try:
            async with asyncio.timeout(PROMPT_S):
                return await call()
        except (TimeoutError, TransportTimeout, StoreUnavailable) as error:
            self._degraded_until = self._loop.time() + DEGRADED_S
            self._direct.clear()
            raise _malformed(str(error) or "the cluster is slow") from None

    async def find_promptly(self, known: str | None) -> str | None:
        """Like `find`, for a reader. A degraded cluster is not queried if the name is known."""
        if known is None:
            return await self.find()
        return known if self._degraded else await self._promptly(self.find)

    async def start_after(self, name: str, after: StreamOffset, since_ns: int) -> tuple[int, int]:
        """Return `seq` and `since_ns` for a consumer that continues after a message.

        If that message is gone, the consumer starts from a time instead.
        """
        try:
            last = await self._promptly(lambda: self.message(name, seq=after.seq)) if after.seq else None
        except StoreUnavailable:
            if not self._degraded:
                raise
            return 0, max(since_ns, after.time_ns - SLACK_NS)
        return last.seq + 1 if last is not None and since_ns <= last.time_ns == after.time_ns else 0, since_ns

    async def start_at(self, name: str, seq: int, since_ns: int) -> int:
        """Return `seq` for a consumer that starts at a message, or 0 if that is older than `since_ns`."""
        if not since_ns:
            return seq
        first = await self._promptly(lambda: self.message(name, seq=seq, next_by_subj=">"))
        return seq if first is None or first.time_ns >= since_ns else 0

    async def end_seq(self, name: str, subjects: Sequence[str], seq: int, since_ns: int) -> int:
        """Return `FollowResponse.end_seq` for a consumer with these arguments of `consume`."""
        # A direct consumer is at the leader. Several subjects would each need a call.
        if not self.is_clustered or self._degraded or len(subjects) != 1:
            return 0
        return await self.last_seq(name, subjects[0], seq, since_ns)

    async def last_seq(self, name: str, subject: str, seq: int, since_ns: int) -> int:
        """Return the last message that a consumer of one subject would deliver now, or 0. See `consume`."""
        last = await self._promptly(lambda: self.message(name, last_by_subj=subject))
        return last.seq if last is not None and (last.seq >= seq if seq else last.time_ns >= since_ns) else 0

    async def find(self) -> str | None:
        """Return the name of the stream, or None if there is none."""
        answer = await self._call("STREAM.NAMES", _ApiResponse, subject=self.subjects.every("s"))
        return answer.streams[0] if answer.streams else None

    async def create(self) -> str:
        """Create the stream, and return its name. It reserves no space."""
        if self._loop.time() < self._create_at:
            raise StoreUnavailable(
                "a NATS server still has its stream from before it joined the cluster",
                fix="if this lasts longer than two minutes, restart that server",
                path="jetstream",
                because="unsure",
            )
        name = f"MF_{os.urandom(4).hex().upper()}"
        config: dict[str, object] = {
            "name": name,
            "description": self.problem(f"durable routes of the mesh {self._me.context.mesh}"),
            "subjects": self._subjects,
            "storage": "file",
            "discard": "new",
            "num_replicas": STREAM_REPLICAS if self._connection.transport.server.get("cluster") else 1,
            "max_consumers": STREAM_CONSUMERS_MAX,
        }
        while True:
            try:
                await self._call(f"STREAM.CREATE.{name}", _ApiResponse, **config)
            except StoreUnavailable as error:
                self._adapt(config, error)
            else:
                return name

    def _adapt(self, config: dict[str, object], error: StoreUnavailable) -> None:
        """Change the settings of a new stream to what the server allows, or raise an error."""
        code = error.fields.get("err_code")
        if code == TOO_MANY_CONSUMERS and config.pop("max_consumers", None):
            # The account has a lower limit, which then applies.
            return
        if code == NOT_CLUSTERED and config["num_replicas"] != 1:
            config["num_replicas"] = 1
            return
        if code == SUBJECTS_OVERLAP and self.is_clustered:
            self._create_at = self._loop.time() + ORPHAN_CHECK_S
        if code == NO_PLACEMENT and error.fields.get("because") != "full":
            # Fewer replicas would stay for ever, although the third server may only be starting.
            fix = (
                f"run {STREAM_REPLICAS} NATS servers with JetStream in the cluster, or one without a cluster"
            )
            raise StoreUnavailable(error.what, fix=fix, **error.fields) from None
        raise error

    async def step_down(self, name: str, successor: str) -> None:
        """Ask the leader of the stream to transfer its leadership to another server."""
        await self._call(f"STREAM.LEADER.STEPDOWN.{name}", _ApiResponse, placement={"preferred": successor})

    @property
    def _probe(self) -> str:
        return f"PROBE_{self._me.context.cluster.hex().upper()}"

    async def create_probe(self, size_bytes: int, replicas: int) -> None:
        """Create an empty stream that reserves `size_bytes`.

        If the server has less, it rejects the call, and the error's `because` is `full`.
        """
        await self._call(
            f"STREAM.CREATE.{self._probe}",
            _ApiResponse,
            name=self._probe,
            description=f"the mesh {self._me.context.mesh} measures the free space; this can be deleted",
            subjects=[self._probe],
            storage="file",
            discard="new",
            max_bytes=size_bytes,
            num_replicas=replicas,
        )

    async def delete_probe(self) -> None:
        """Remove that stream, if it is there."""
        await self.delete_stream(self._probe)

    async def delete_stream(self, name: str) -> None:
        """Remove a stream with all its messages, if it is there."""
        try:
            await self._call(f"STREAM.DELETE.{name}", _ApiResponse)
        except StoreUnavailable as error:
            if error.fields.get("err_code") != NO_STREAM:
                raise

    async def info(self, name: str) -> StreamInfo:
        """Return the configuration and the state."""
        return await self._info(name, "")

    async def entries(self, name: str, address: str) -> int:
        """Return how many messages there are on the subject of a route's entries."""
        subject = self.entries_subject(address)
        return (await self._info(name, subject)).state.subjects.get(subject, 0)

    def entries_subject(self, address: str) -> str:
        """The subject of a route's entries."""
        return self.subjects.entries(address)

    async def _info(self, name: str, subject: str) -> StreamInfo:
        info = await self._call(f"STREAM.INFO.{name}", StreamInfo, subjects_filter=subject)
        if info.cluster is not None and not info.cluster.leader:
            raise _malformed("the stream has no leader")
        return info

    async def message(self, name: str, **which: int | str) -> StoredMessage | None:
        """Return the message selected by `seq`, `next_by_subj` or `last_by_subj`, or None.

        `next_by_subj` searches from `seq`.
        """
        return (await self._about_message(f"STREAM.MSG.GET.{name}", **which)).message

    async def send_message(self, name: str, subject: str, after: int, inbox: str) -> None:
        """Let the server send the next message of a subject to the inbox of another node."""
        body = msgspec.json.encode({"seq": after + 1, "next_by_subj": subject})
        await self._connection.transport.publish(f"$JS.API.STREAM.MSG.GET.{name}", body, reply=inbox)

    async def delete(self, name: str, seq: int) -> None:
        """Remove a message, if it is there."""
        await self._about_message(f"STREAM.MSG.DELETE.{name}", seq=seq, no_erase=True)

    async def _about_message(self, what: str, **body: object) -> _ApiResponse:
        try:
            return await self._call(what, _ApiResponse, **body)
        except StoreUnavailable as error:
            if error.fields.get("err_code") in NO_MESSAGE:
                return _ApiResponse()
            raise

    async def purge(self, name: str, pattern: str, before_seq: int, timeout_s: float = CALL_S) -> int:
        """Remove the messages before a number whose subjects match a pattern. Return how many there were.

        :param pattern: empty for all messages
        """
        # The server treats 0, and in some versions 1, as "purge everything".
        if before_seq <= 1:
            return 0
        what = f"STREAM.PURGE.{name}"
        return (await self._call(what, _ApiResponse, timeout_s, filter=pattern, seq=before_seq)).purged

    async def consume(
        self,
        name: str,
        reader: bytes,
        inbox: str,
        subjects: Sequence[str],
        *,
        seq: int = 0,
        since_ns: int = 0,
        headers_only: bool = False,
        pulled: bool = False,
    ) -> int:
        """Create a consumer that delivers to the inbox of a node. Return how many messages it has to deliver.

        :param subjects: they must not overlap; none for all messages. Unless those are pulled, that needs a
            windowed `EntryReader`
        :param seq: the first number; 0 begins at the time `since_ns`
        :param pulled: it delivers only what `pull` asks for. That needs `can_pull`
        """
        consumer = self.consumer_name(reader, inbox)
        config: dict[str, object] = {
            "name": consumer,
            "ack_policy": "none",
            "inactive_threshold": (PULL_UNUSED_S if pulled else UNUSED_S) * 10**9,
            "num_replicas": 1,
            "mem_storage": True,
            "headers_only": headers_only,
        }
        if not pulled:
            config |= {
                "deliver_subject": f"{self._connection.subjects.inbox(reader)}.{inbox}",
                "flow_control": True,
                "idle_heartbeat": int((HEARTBEAT_S if subjects else WINDOWED_HEARTBEAT_S) * 10**9),
            }
        if subjects:
            config["filter_subjects"] = subjects
        elif not pulled:
            config |= {
                "ack_policy": "all",
                "max_ack_pending": WINDOW_MESSAGES,
                "ack_wait": UNACKNOWLEDGED_S * 10**9,
                "max_deliver": 1,
            }
        if seq:
            config |= {"deliver_policy": "by_start_sequence", "opt_start_seq": seq}
        elif since_ns:
            config |= {"deliver_policy": "by_start_time", "opt_start_time": _format_time(since_ns)}
        if direct := self._degraded and not pulled:
            config["direct"] = True
        made = await self._promptly(
            lambda: self._call(
                f"CONSUMER.CREATE.{name}.{consumer}", _ApiResponse, stream_name=name, config=config
            )
        )
        if direct:
            self._direct.add(consumer)
        return made.num_pending + made.delivered.consumer_seq

    @property
    def can_pull(self) -> bool:
        """Whether pull consumers can be created. They cannot be direct ones."""
        return not self._degraded

    @staticmethod
    def pull_token(inbox: str) -> str:
        """The token that names the pull consumer of a query. It differs from that of its push consumer."""
        return inbox[16:]

    async def pull(self, reader: bytes, query: PullEntries) -> None:
        """Send an empty message to the inbox of a node, and let its pull consumer deliver a batch there."""
        publish = self._connection.transport.publish
        inbox = f"{self._connection.subjects.inbox(reader)}.{query.inbox}.{query.batch}"
        consumer = self.consumer_name(reader, self.pull_token(query.inbox))
        body = msgspec.json.encode({"batch": query.entries, "max_bytes": query.size_bytes, "no_wait": True})
        await publish(inbox, b"")
        await publish(f"$JS.API.CONSUMER.MSG.NEXT.{query.stream}.{consumer}", body, reply=inbox)

    async def discard_pull_consumer(self, name: str, reader: bytes, inbox: str) -> None:
        """Remove the pull consumer of a node's query, without waiting for the response.

        Otherwise it expires.
        """
        consumer = self.consumer_name(reader, self.pull_token(inbox))
        await self._connection.transport.publish(f"$JS.API.CONSUMER.DELETE.{name}.{consumer}", b"")

    @staticmethod
    def consumer_name(reader: bytes, inbox: str) -> str:
        """The name of a consumer. It is the same if two voters answer one query."""
        return f"{reader.hex()}-{inbox[:14]}"

    @staticmethod
    def reader_of(consumer: str) -> bytes | None:
        """The tag of the node that a consumer delivers to; None if no voter chose its name."""
        named = re.fullmatch(r"([0-9a-f]{16})-[0-9a-f]{14}", consumer)
        return bytes.fromhex(named[1]) if named else None

    async def consumer_subjects(self, name: str, consumer: str) -> list[str]:
        """Return the subjects that a consumer delivers; none if it is gone, or delivers all messages."""
        info = await self._about_consumer(f"CONSUMER.INFO.{name}.{consumer}")
        return info.config.filter_subjects or []

    async def delete_consumer(self, name: str, consumer: str) -> None:
        """Remove a consumer, if it is there."""
        await self._about_consumer(f"CONSUMER.DELETE.{name}.{consumer}")

    async def _about_consumer(self, what: str) -> _ApiResponse:
        try:
            return await self._call(what, _ApiResponse)
        except StoreUnavailable as error:
            if error.fields.get("err_code") == NO_CONSUMER:
                return _ApiResponse()
            raise

    async def consumers(self, name: str) -> set[str]:
        """Return the names of all consumers."""
        names: set[str] = set()
        while True:
            page = (
                await self._call(f"CONSUMER.NAMES.{name}", _ApiResponse, offset=len(names))
            ).consumers or []
            if names.issuperset(page):
                return names | self._direct if self._degraded else names
            names.update(page)
