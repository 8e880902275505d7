"""The JetStream API of the simulated broker.

`JetStreamApi` serves requests on `$JS.API`, and routes acknowledgements and flow control responses to their
consumers.
"""

import base64
import time
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from meshfold_testing.broker.consumer import Consumer, ConsumerConfig, PullRequest
from meshfold_testing.broker.errors import ApiError, unsupported
from meshfold_testing.broker.open_stream import OpenStream
from meshfold_testing.broker.router import Packet, Router
from meshfold_testing.broker.store import BrokerStore, Stream, StreamConfig
from meshfold_testing.broker.subjects import overlap
from meshfold_testing.broker.times import format_time

__all__ = ("JetStreamApi",)

_Answer = Mapping[str, object]

#: The number of names in one page of a response.
PAGE_NAMES: Final = 1024


class _Request(msgspec.Struct, forbid_unknown_fields=True):
    pass


class _StreamNames(_Request):
    subject: str = ""


class _StreamInfo(_Request):
    subjects_filter: str = ""


class _Purge(_Request):
    filter: str = ""
    seq: int = 0


class _GetMessage(_Request):
    seq: int = 0
    next_by_subj: str = ""
    last_by_subj: str = ""


class _DeleteMessage(_Request):
    seq: int
    no_erase: bool = False


class _CreateConsumer(_Request):
    stream_name: str
    config: ConsumerConfig


class _ConsumerNames(_Request):
    offset: int = 0


def _parse[T](body: bytes, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(body or b"{}", type=kind)
    except msgspec.ValidationError as error:
        raise unsupported(f"this request: {error}") from None
    except ValueError as error:
        raise ApiError(400, 10025, f"invalid JSON: {error}") from None


class JetStreamApi:
    """JetStream for one account, until `close`."""

    def __init__(self, store: BrokerStore, router: Router) -> None:
        self._store = store
        self._router = router
        self._streams = {name: OpenStream(stream, store, router) for name, stream in store.streams.items()}
        # A handler gets the body, and the names that stand for the wildcards.
        calls: dict[bytes, Callable[..., _Answer]] = {
            b"STREAM.NAMES": self._stream_names,
            b"STREAM.CREATE.*": self._create_stream,
            b"STREAM.UPDATE.*": self._update_stream,
            b"STREAM.DELETE.*": self._delete_stream,
            b"STREAM.INFO.*": self._stream_info,
            b"STREAM.PURGE.*": self._purge,
            b"STREAM.MSG.GET.*": self._get_message,
            b"STREAM.MSG.DELETE.*": self._delete_message,
            b"CONSUMER.NAMES.*": self._consumer_names,
            b"CONSUMER.CREATE.*.*": self._create_consumer,
            b"CONSUMER.INFO.*.*": self._consumer_info,
            b"CONSUMER.DELETE.*.*": self._delete_consumer,
        }
        self._calls = {(call.rstrip(b".*"), call.count(b"*")): handler for call, handler in calls.items()}
        router.serve(b"$JS.API.>", self._on_call)
        router.serve(b"$JS.ACK.*.*.*.*.*.*.*", self._on_acknowledgement)
        router.serve(b"$JS.FC.*.*.*", self._on_flow_answer)

    def close(self) -> None:
        """End all consumers. The streams stay in the store."""
        while self._streams:
            self._streams.popitem()[1].close()

    def _on_call(self, request: Packet) -> None:
        tokens = request.subject.split(b".")[2:]
        if tokens[:3] == [b"CONSUMER", b"MSG", b"NEXT"] and len(tokens) == 5:
            self._on_pull(request)
            return
        length = 3 if tokens[:2] == [b"STREAM", b"MSG"] else 2
        names = [token.decode(errors="replace") for token in tokens[length:]]
        handler = self._calls.get((b".".join(tokens[:length]), len(names)))
        try:
            if handler is None:
                raise unsupported(request.subject.decode(errors="replace"))
            answer = handler(request.data, *names)
        except ApiError as error:
            answer = error.answer
        self._router.answer(request, answer)

    def _on_pull(self, packet: Packet) -> None:
        consumer = self._addressed(packet, 5)
        if consumer is None or not packet.reply:
            return
        try:
            request = _parse(packet.data, PullRequest)
            if consumer.config.deliver_subject or not request.no_wait:
                raise unsupported("a pull request that waits, or is sent to a push consumer")
        except ApiError as error:
            self._router.answer(packet, error.answer)
        else:
            consumer.pull(request, packet.reply)

    def _addressed(self, packet: Packet, at: int = 2) -> Consumer | None:
        """The consumer whose stream and name begin at a token of the subject, unless it has ended."""
        stream, consumer = packet.subject.decode(errors="replace").split(".")[at : at + 2]
        return self._streams[stream].consumers.get(consumer) if stream in self._streams else None

    def _on_acknowledgement(self, packet: Packet) -> None:
        consumer = self._addressed(packet)
        seq = packet.subject.split(b".")[5]
        if packet.data not in (b"", b"+ACK") or packet.reply:
            self._router.answer(packet, unsupported("this kind of acknowledgement").answer)
        elif consumer is not None and seq.isdigit():
            consumer.on_acknowledged(int(seq))

    def _on_flow_answer(self, packet: Packet) -> None:
        if consumer := self._addressed(packet):
            consumer.on_flow_answer(packet.subject)

    def _open(self, name: str) -> OpenStream:
        if name not in self._streams:
            raise ApiError(404, 10059, "stream not found")
        return self._streams[name]

    def _overlapping(self, pattern: bytes) -> list[str]:
        return sorted(
            name
            for name, stream in self._store.streams.items()
            if any(overlap(pattern, subject) for subject in stream.config.patterns)
        )

    def _stream_names(self, body: bytes) -> _Answer:
        names = self._overlapping(_parse(body, _StreamNames).subject.encode() or b">")
        return {"total": len(names), "streams": names or None}

    def _read_config(self, body: bytes, name: str) -> StreamConfig:
        config = _parse(body, StreamConfig)
        if config.name != name:
            raise ApiError(400, 10056, "stream name in subject does not match request")
        if config.num_replicas > 1:
            raise ApiError(500, 10074, "replicas > 1 not supported in non-clustered mode")
        return config

    def _check_reservation(self, more_bytes: int) -> None:
        if self._store.reserved_bytes + more_bytes > self._store.capacity_bytes:
            raise ApiError(500, 10047, "insufficient storage resources available")

    def _create_stream(self, body: bytes, name: str) -> _Answer:
        config = self._read_config(body, name)
        if name not in self._streams:
            self._check_reservation(max(config.max_bytes, 0))
            if any(self._overlapping(pattern) for pattern in config.patterns):
                raise ApiError(400, 10065, "subjects overlap with an existing stream")
            if self._store.full:
                raise ApiError(500, 10049, "error creating store for stream")
            self._store.streams[name] = Stream(config)
            self._streams[name] = OpenStream(self._store.streams[name], self._store, self._router)
        elif config != self._store.streams[name].config:
            raise ApiError(400, 10058, "stream name already in use with a different configuration")
        return self._stream_info(b"", name)

    def _update_stream(self, body: bytes, name: str) -> _Answer:
        config = self._read_config(body, name)
        opened = self._open(name)
        stream = opened.stream
        if config.subjects != stream.config.subjects:
            raise unsupported("changing the subjects of a stream")
        # If the capacity has fallen below the reservations, even a lower one is rejected.
        self._check_reservation(max(0, max(config.max_bytes, 0) - max(stream.config.max_bytes, 0)))
        opened.check_writable(10069)
        stream.config = config
        return self._stream_info(b"", name)

    def _delete_stream(self, body: bytes, name: str) -> _Answer:
        _parse(body, _Request)
        self._open(name).close()
        del self._streams[name]
        del self._store.streams[name]
        return {"success": True}

    def _stream_info(self, body: bytes, name: str) -> _Answer:
        pattern = _parse(body, _StreamInfo).subjects_filter.encode()
        opened = self._open(name)
        stream = opened.stream
        state: dict[str, object] = {
            "messages": len(stream.records),
            "bytes": stream.size_bytes,
            "first_seq": stream.first_seq,
            "last_seq": stream.last_seq,
            "consumer_count": len(opened.consumers),
        }
        if counts := stream.counts(pattern):
            state["subjects"] = {subject.decode(errors="replace"): count for subject, count in counts.items()}
        return {"config": stream.config, "state": state, "ts": format_time(time.time_ns())}

    def _purge(self, body: bytes, name: str) -> _Answer:
        request = _parse(body, _Purge)
        opened = self._open(name)
        opened.check_writable(10051)
        filters = [request.filter.encode()] if request.filter else []
        purged = opened.stream.purge(filters, request.seq or opened.stream.last_seq + 1)
        opened.on_removed()
        return {"success": True, "purged": purged}

    def _get_message(self, body: bytes, name: str) -> _Answer:
        request = _parse(body, _GetMessage)
        if bool(request.last_by_subj) == bool(request.seq or request.next_by_subj):
            raise ApiError(400, 10003, "bad request")
        stream = self._open(name).stream
        if request.last_by_subj:
            record = stream.last([request.last_by_subj.encode()])
        elif request.next_by_subj:
            record = stream.next_from([request.next_by_subj.encode()], request.seq)
        else:
            record = stream.records.get(request.seq)
        if record is None:
            raise ApiError(404, 10037, "no message found")
        message = {
            "subject": record.subject.decode(errors="replace"),
            "seq": record.seq,
            "hdrs": base64.b64encode(record.headers).decode(),
            "data": base64.b64encode(record.data).decode(),
            "time": format_time(record.time_ns),
        }
        return {"message": {key: value for key, value in message.items() if value}}

    def _delete_message(self, body: bytes, name: str) -> _Answer:
        seq = _parse(body, _DeleteMessage).seq
        opened = self._open(name)
        opened.check_writable(10057)
        if seq > opened.stream.last_seq:
            raise ApiError(500, 10057, "stream store EOF")
        if seq not in opened.stream.records:
            raise ApiError(400, 10043, f"sequence {seq} not found")
        opened.stream.remove(seq)
        opened.on_removed()
        return {"success": True}

    def _consumer_names(self, body: bytes, stream: str) -> _Answer:
        offset = _parse(body, _ConsumerNames).offset
        names = sorted(self._open(stream).consumers)
        return {"total": len(names), "consumers": names[offset : offset + PAGE_NAMES]}

    def _create_consumer(self, body: bytes, stream: str, name: str) -> _Answer:
        request = _parse(body, _CreateConsumer)
        if request.stream_name != stream:
            raise ApiError(400, 10056, "stream name in subject does not match request")
        if request.config.name != name:
            raise unsupported("a consumer whose name is not the one in the subject")
        return self._open(stream).create_consumer(request.config).info()

    def _consumer_info(self, body: bytes, stream: str, name: str) -> _Answer:
        _parse(body, _Request)
        return self._open(stream).consumer(name).info()

    def _delete_consumer(self, body: bytes, stream: str, name: str) -> _Answer:
        _parse(body, _Request)
        self._open(stream).delete_consumer(name)
        return {"success": True}
