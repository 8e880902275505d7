"""Where `RouteUsage` has the fields of its record of format level 3."""

from operator import attrgetter

import msgspec

from meshfold_mesh.voter.store.catalog.store_catalog import USAGE_RECORD

TAG = b"meter..."
#: By the name of each field except `recorded`: where it is now, and a value that no other field has.
FIELDS: dict[str, tuple[str, object]] = {
    "generation": ("generation", "first"),
    "spans": ("messages.spans", [[1, 2, 3, 4, 5, 6, 7, 8, True, False]]),
    "size_bytes": ("messages.size_bytes", 9),
    "last_seq": ("messages.last_seq", 10),
    "newest": ("messages.newest", [11, 12]),
    "floor_seq": ("messages.floor_seq", 13),
    "expired_seq": ("expired.seq", 14),
    "expired_events": ("expired.events", 15),
    "has_uncounted_expiry": ("expired.has_uncounted", True),
    "expired_before_link": ("expired.before_link", {"ship": 16}),
    "labels": ("writers.labels", {b"s" + TAG: [17, 18]}),
    "earlier_labels": ("writers.earlier_labels", {TAG: [19, 20, 21]}),
    "mark": ("snapshots.mark", 22),
    "charges": ("charges", {"edge": 23}),
    "extents": ("index.extents", {TAG: [[24, 25]]}),
    "evicted": ("messages.evicted", [26, 27]),
    "expired_run": ("expired.run", [TAG * 2, 28, 29]),
    "schemas": ("index.schemas", {b"1234": 30}),
    "stored": ("stored", [{}, {TAG: [[31, 32]]}]),
    "last_events": ("messages.last_events", [33, 34]),
    "pause": ("messages.pause", [35, [36, 37]]),
    "expired_ns": ("expired.stored_ns", 38),
    "expected_events": ("mirror.expected_events", 39),
    "subjects": ("index.subjects", {"s.a": [40, 41]}),
    "last_entries": ("writers.last_entries", {TAG: [42, 43]}),
    "retired": ("writers.retired", {TAG: [44, 45]}),
    "previous_runs": ("writers.previous_runs", {TAG: [46, 47]}),
    "appenders": ("writers.appenders", [TAG]),
    "compacted": ("snapshots.compacted", [48, 49]),
    "snapshot_epochs": ("snapshots.key_epochs", [50]),
    "events_ns": ("writers.events_ns", {TAG: 51}),
    "statement": ("statement", [b"digest", 52, 53]),
    "offline_writers": ("mirror.offline_writers", [[[TAG, TAG, [54, 55], 56], 57]]),
    "offline_writers_hlc": ("mirror.offline_writers_hlc", 58),
    "replaced_seq": ("snapshots.replaced_seq", 59),
}


def understood_usage(record: bytes) -> object:
    """Read a record, and return the result with the field names of level 3."""
    usage = USAGE_RECORD.decode(record)
    fields = {name: attrgetter(path)(usage) for name, (path, _) in FIELDS.items()}
    return msgspec.msgpack.decode(msgspec.msgpack.encode(fields | {"recorded": usage.recorded}))
