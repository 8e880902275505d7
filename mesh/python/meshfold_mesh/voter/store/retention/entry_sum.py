"""Adds up consecutive entries of one writer on a route, so that the usage is updated once for all of them.

A sum stays open until the usage is read, because in a fleet a batch has only one entry of each route.

Invariant: closing a sum gives the same usage as counting its entries one at a time. An entry for which that
is not certain, such as the first one of a span, a run or a schema, does not join the sum.

Ownership and quota are still checked for each entry, because a quota depends on what all other nodes store.
"""

from meshfold_core.model.address import Address
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.entry import REFILL_HEADER, EntryLabel, EntryRows
from meshfold_mesh.protocol.store import Retention
from meshfold_mesh.voter.store.catalog.usage import RouteUsage

__all__ = ("EntrySum",)


class EntrySum:
    """The entries that follow an entry with events, which is the last message that `usage` has counted.

    :param account: the name under which the writer is charged
    """

    def __init__(
        self,
        address: Address,
        account: str,
        usage: RouteUsage,
        retention: Retention,
        message: StreamMessage,
        label: EntryLabel,
    ) -> None:
        self.address = address
        self.account = account
        self.retention = retention
        self.size_bytes = 0
        self._usage = usage
        self._entries = 0
        self._events = 0
        self._row_events = 0
        self._first_rows: EntryRows | None = None
        #: the last entry
        self._message = message
        self._label = label
        self._room_bytes, self._room_events, end_ns = usage.messages.room(retention)
        self._end_ns = min(end_ns, usage.writers.replayed_after_ns(label.writer))
        self._row_step_ms = None if label.rows is None else usage.row_step_ms(label.writer, label.rows)

    def can_add(self, message: StreamMessage, label: EntryLabel, size_bytes: int) -> bool:
        """Return whether the next message of the route continues the last entry, within the same span."""
        last = self._label
        rows = label.rows
        last_rows = last.rows
        if rows is None or last_rows is None:
            continues_rows = rows is last_rows
        else:
            continues_rows = (
                self._row_step_ms is not None
                and rows.first == last_rows.last + 1
                and last_rows.last_ms + self._row_step_ms <= rows.first_ms <= rows.last_ms
                and rows.events > 0
                and rows.outbox == last_rows.outbox
                and not (rows.part or rows.last_part or last_rows.last_part)
            )
        return (
            continues_rows
            and label.writer == last.writer
            and label.run == last.run
            and label.number > last.number
            and label.schema_tag == last.schema_tag
            and 0 < label.events <= self._room_events - self._events
            and size_bytes <= self._room_bytes - self.size_bytes
            and message.subject == self._message.subject
            and message.seq > self._message.seq
            and self._message.time_ns <= message.time_ns <= self._end_ns
            and REFILL_HEADER not in message.headers
        )

    def add(self, message: StreamMessage, label: EntryLabel, size_bytes: int) -> None:
        """Add an entry for which `can_add` is true."""
        if not self._entries:
            self._first_rows = label.rows
        self._entries += 1
        self._events += label.events
        self.size_bytes += size_bytes
        if label.rows is not None:
            self._row_events += label.rows.events
        self._message = message
        self._label = label

    def close(self) -> None:
        """Add the entries to the usage. Call it once, before anything else is counted in that usage."""
        if not self._entries:
            return
        usage = self._usage
        label = self._label
        at = self._message.stream_offset
        _, _, kind, token, _ = self._message.subject.split(".", 4)
        usage.index.add_subject(kind, token, at.seq)
        usage.index.add_extent(label.writer, at.seq, is_new_run=False)
        usage.index.add_schema(label.schema_tag, at.seq, usage.messages.floor_seq)
        usage.writers.labels[b"s" + label.writer] = label.run, label.number
        usage.writers.last_entries[label.writer] = at
        usage.writers.events_ns[label.writer] = at.time_ns
        usage.messages.add(at, self.size_bytes, self._events, self.retention, entries=self._entries)
        usage.charges[self.account] += self.size_bytes
        if self._first_rows is not None and label.rows is not None:
            rows = self._first_rows.joined(label.rows)._replace(events=self._row_events)
            usage.record_rows(label.writer, rows, is_latest=False)
