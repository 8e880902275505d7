"""A stream in a running broker, which stores the messages on its subjects and owns its consumers.

After a write to a full disk, the stream is frozen until the broker restarts, even if space becomes available.
A frozen stream can be read, but it stores and removes nothing, and publishers get no response.
"""

import itertools
import re
import time
from functools import partial
from typing import Final

from meshfold_core.logs import get_logger
from meshfold_testing.broker.consumer import Consumer, ConsumerConfig
from meshfold_testing.broker.errors import ApiError, unsupported
from meshfold_testing.broker.router import Packet, Router
from meshfold_testing.broker.store import BrokerStore, Record, Stream
from meshfold_testing.broker.subjects import is_literal, is_pattern, matches, overlap

__all__ = ("OpenStream",)

HEADERS_BYTES_MAX: Final = 65_535
#: Consumers of a stream that sets no limit.
CONSUMERS_MAX: Final = 1000
#: The headers by which a publisher instructs a real server to do more than store its message.
_INSTRUCTION: Final = re.compile(rb"\r\n(Nats-(?:Expected-Last|Incr|Batch|Schedul|Stream-Source)[\w-]*):")

_log = get_logger("meshfold.testing.broker")


class OpenStream:
    """Serves a stream of the store until `close`."""

    def __init__(self, stream: Stream, store: BrokerStore, router: Router) -> None:
        self.stream = stream
        self._store = store
        self._router = router
        self._frozen = False
        self.consumers: dict[str, Consumer] = {}
        self._subscriptions = [router.serve(pattern, self._on_message) for pattern in stream.config.patterns]

    def close(self) -> None:
        """Stop storing, and end the consumers."""
        for subscription in self._subscriptions:
            self._router.remove(subscription)
        for name in list(self.consumers):
            self.delete_consumer(name)

    def _on_message(self, packet: Packet) -> None:
        name = self.stream.config.name
        record = Record(self.stream.last_seq + 1, time.time_ns(), packet.subject, packet.headers, packet.data)
        message_id = packet.header(b"Nats-Msg-Id")
        try:
            self._check_headers(packet)
            if message_id and (seq := self.stream.original(message_id, record.time_ns)):
                self._router.answer(packet, {"stream": name, "seq": seq, "duplicate": True})
                return
            self._check_space(record.size_bytes)
        except ApiError as error:
            self._router.answer(packet, {**error.answer, "stream": name, "seq": 0})
            return
        if not self._can_write():
            return
        self.stream.append(record, message_id)
        self._router.answer(packet, {"stream": name, "seq": record.seq})
        for consumer in self.consumers.values():
            consumer.on_stored(record.subject)

    def _check_headers(self, packet: Packet) -> None:
        expected = packet.header(b"Nats-Expected-Stream")
        if expected and expected != self.stream.config.name.encode():
            raise ApiError(400, 10060, "expected stream does not match")
        if packet.header(b"Nats-Rollup"):
            raise ApiError(500, 10111, "rollup not permitted")
        if packet.header(b"Nats-TTL"):
            raise ApiError(400, 10166, "per-message TTL is disabled")
        if instruction := _INSTRUCTION.search(packet.headers):
            raise unsupported(f"the header {instruction[1].decode()}")
        if len(packet.headers) > HEADERS_BYTES_MAX:
            raise ApiError(400, 10097, "header size exceeds maximum allowed of 64k")

    def _check_space(self, size_bytes: int) -> None:
        if self._store.size_bytes > self._store.capacity_bytes:
            raise ApiError(503, 10023, "insufficient resources")
        if 0 < self.stream.config.max_bytes < self.stream.size_bytes + size_bytes:
            raise ApiError(503, 10077, "maximum bytes exceeded")

    def _can_write(self) -> bool:
        if self._store.full and not self._frozen:
            _log.warning("the disk is full: the stream takes nothing more until the broker restarts")
            self._frozen = True
        return not self._frozen

    def check_writable(self, err_code: int) -> None:
        """Call it before a change of the stream.

        :raises ApiError: with this code, if the disk is full or the stream is frozen
        """
        if not self._can_write():
            raise ApiError(500, err_code, "no space left on device")

    def on_removed(self) -> None:
        """Notify the consumers that messages were removed."""
        for consumer in self.consumers.values():
            consumer.on_removed()

    def consumer(self, name: str) -> Consumer:
        """Return a consumer.

        :raises ApiError: if there is none of this name
        """
        if name not in self.consumers:
            raise ApiError(404, 10014, "consumer not found")
        return self.consumers[name]

    def create_consumer(self, config: ConsumerConfig) -> Consumer:
        """Start a consumer, or change the settings of the one with this name.

        :raises ApiError: if the settings are rejected
        """
        self._check_consumer(config)
        if existing := self.consumers.get(config.name):
            _check_update(existing.config, config)
            existing.update(config)
            return existing
        limit = self.stream.config.max_consumers
        if len(self.consumers) >= (limit if limit > 0 else CONSUMERS_MAX):
            raise ApiError(400, 10026, "maximum consumers limit reached")
        try:
            consumer = Consumer(config, self.stream, self._router, partial(self.delete_consumer, config.name))
        except ValueError as error:
            raise ApiError(400, 10025, f"invalid JSON: {error}") from None
        self.consumers[config.name] = consumer
        consumer.start()
        return consumer

    def delete_consumer(self, name: str) -> None:
        """End a consumer. Raises the same errors as `consumer`."""
        self.consumer(name).stop()
        del self.consumers[name]

    def _check_consumer(self, config: ConsumerConfig) -> None:
        if not config.mem_storage:
            raise unsupported("consumers on disk")
        if config.ack_policy == "all" and config.max_deliver != 1:
            raise unsupported("delivering a message again")
        inbox = config.deliver_subject.encode()
        if not inbox and (config.ack_policy != "none" or config.flow_control or config.idle_heartbeat):
            raise unsupported("a pull consumer with acknowledgements, flow control or heartbeats")
        if inbox and not is_literal(inbox):
            raise ApiError(400, 10079, "consumer deliver subject has wildcards")
        if inbox and any(matches(pattern, inbox) for pattern in self.stream.config.patterns):
            raise ApiError(400, 10081, "consumer deliver subject forms a cycle")
        if not all(map(is_pattern, config.filters)):
            raise ApiError(500, 10052, "invalid subject")
        wildcards = [pattern for pattern in config.filters if not is_literal(pattern)]
        pairs = itertools.product(wildcards, config.filters)
        if len(set(config.filters)) < len(config.filters) or any(
            first != second and overlap(first, second) for first, second in pairs
        ):
            raise ApiError(400, 10138, "consumer subject filters cannot overlap")
        has_start = (bool(config.opt_start_seq), config.opt_start_time is not None)
        if has_start != (
            config.deliver_policy == "by_start_sequence",
            config.deliver_policy == "by_start_time",
        ):
            raise ApiError(400, 10094, "consumer delivery policy does not fit its start")


def _check_update(old: ConsumerConfig, new: ConsumerConfig) -> None:
    for field, what in (
        ("deliver_policy", "deliver policy"),
        ("opt_start_seq", "start sequence"),
        ("opt_start_time", "start time"),
        ("ack_policy", "ack policy"),
        ("idle_heartbeat", "heart beats"),
        ("flow_control", "flow control"),
    ):
        if getattr(old, field) != getattr(new, field):
            raise ApiError(500, 10012, f"{what} can not be updated")
    if bool(old.deliver_subject) != bool(new.deliver_subject):
        raise ApiError(500, 10012, "can not update between push and pull")
