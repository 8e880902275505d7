"""Compares what the leading voter has counted with the messages of the simulated broker."""

import base64
import re
import struct
from collections import defaultdict
from collections.abc import Iterable, Iterator

from mesh.tests.support.node_parts import services_of
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable.ranges import SeqRange, difference, union
from meshfold_mesh.voter.store.catalog.usage import RouteUsage
from meshfold_testing.broker.store import Record
from meshfold_testing.programs import BrokerProgram


def stored_messages(mesh: SimulatedMesh) -> dict[str, list[Record]]:
    """Return the messages of all streams, by the address of their route."""
    broker = mesh._program("broker")
    assert isinstance(broker, BrokerProgram)
    messages = defaultdict[str, list[Record]](list)
    for stream in broker.store.streams.values():
        for record in stream.records.values():
            messages[record.subject.decode(errors="replace").split(".", 4)[-1]].append(record)
    return messages


def is_entry(record: Record) -> bool:
    return record.subject.split(b".")[2] == b"s"


def miscounts(mesh: SimulatedMesh, voters: Iterable[str] = ("hub",)) -> list[str]:
    """Describe the differences. The leader must have noticed all losses, and removed all foreign messages."""
    stores = [services_of(node).store for node in map(mesh.node, voters) if node is not None]
    (store,) = [store for store in stores if store._catalog.leading_term() is not None]
    messages = stored_messages(mesh)
    return [
        f"{address}: {text}"
        for address in store._catalog.addresses("")
        for text in _differences(store._usage(address), messages[address])
    ]


def _differences(usage: RouteUsage, messages: list[Record]) -> Iterator[str]:
    counted = usage.messages
    retained = [record for record in messages if counted.floor_seq <= record.seq <= counted.last_seq]
    size_bytes = sum(record.size_bytes for record in retained)
    # A span that is trimmed in part keeps its size.
    trimmed_bytes = sum(span.size_bytes for span in counted.spans if span.first_seq < counted.floor_seq)
    if not 0 <= counted.size_bytes - size_bytes <= trimmed_bytes:
        yield f"{counted.size_bytes} bytes are counted, but {size_bytes} are stored"
    labels = list(map(_label, filter(is_entry, retained)))
    events = sum(int.from_bytes(label[24:28]) for label in labels)
    # Of an entry from just before its writer regained the route, only the bytes are counted.
    if counted.entries > len(labels) or (
        counted.entries == len(labels) and not trimmed_bytes and counted.events != events
    ):
        yield f"{counted.events} events in {counted.entries} entries, instead of {events} in {len(labels)}"
    stored = defaultdict[tuple[bytes, int], list[SeqRange]](list)
    for label in labels:
        if len(label) > 72:
            first, more = struct.unpack_from(">QI", label, 72)
            stored[label[:8], int.from_bytes(label[104:112])].append((first, first + more))
    # The ranges include expired rows.
    for writer, ranges in () if counted.floor_seq else usage.stored.writers.items():
        for rows, _ in ranges:
            if absent := difference([(rows.first, rows.last)], union(stored[writer, rows.outbox])):
                yield f"the rows {absent} are not stored, and would not be refilled"


def _label(record: Record) -> bytes:
    match = re.search(rb"Mf-Label: (\S+)", record.headers)
    return base64.b64decode(match[1])[:-16] if match else b""
