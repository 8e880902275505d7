"""Persistence of guarded writes across restarts.

A write is on disk when the call that created it returns. It is marked as `sending` before it is published.
After a crash, a write with this mark may already have been published, so it is published again with the taint
DELIVERY_DUPLICATED.

The correlation id of a write has a key of its own, because earlier releases reject a record with a new field.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from meshfold_core.errors import SchemaMismatch, StoreDamaged, WiringError
from meshfold_core.formats import Format
from meshfold_core.model.address import Address
from meshfold_core.model.failure_policy import Retry
from meshfold_core.model.route import Route
from meshfold_core.record_codec import Codec
from meshfold_core.stores.keyspace import Keyspace
from meshfold_core.writes.guarded_write import GuardedWrite
from meshfold_native import route_of

if TYPE_CHECKING:
    from meshfold_native import GraphBase

__all__ = ("WriteStore",)

_Mark = tuple[bytes, bytes, int]
#: Fields with a route, which is stored as its address and the id of its schema.
_ROUTES: Final = ("target", "after_ack", "ack_route", "dead_letter")


class StoredWrite(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The stored form of a write. Routes are stored as their address and schema id."""

    version: int
    target: tuple[str, bytes]
    value: bytes
    not_before_epoch: int
    not_before: int | None
    watermark: tuple[str, bytes, int] | None
    after_ack: tuple[str, bytes] | None
    ack_route: tuple[str, bytes] | None
    needs_credit: bool
    expires_at_epoch: int | None
    retry: Retry
    dead_letter: tuple[str, bytes] | None
    parents: list[str]
    taints: list[str]
    labels: list[str]
    baseline: _Mark | None
    after_baseline: _Mark | None
    attempts: int
    last_epoch: int
    last_time: int
    sending: bool


_WRITE: Final = Codec("graph.guarded_write", StoredWrite)


class WriteStore:
    """The waiting writes of one graph in a keyspace, by number."""

    def __init__(self, store: Keyspace, name: str) -> None:
        self._store = store.prefix("guarded", name)

    @property
    def epoch(self) -> int:
        """The last epoch that was stored."""
        return int.from_bytes(self._store.get("epoch") or b"", "big")

    def save(self, writes: Iterable[tuple[GuardedWrite[Any], bool]], gone: Iterable[int], epoch: int) -> None:
        """Store and remove writes, and store the epoch, in one transaction.

        It is on disk when this returns.

        :param writes: the writes to store, each with whether it is being sent
        :param gone: the numbers of the writes to remove
        :raises StoreUnavailable: if it cannot be written; nothing was changed
        """
        with self._store.transaction() as change:
            for write, sending in writes:
                change.put(("write", write.number), _WRITE.encode(_packed(write, sending)))
                if write.correlation is None:
                    # An earlier release may have left that of another write with this number.
                    change.delete(("correlation", write.number))
                else:
                    change.put(("correlation", write.number), write.correlation.encode())
            for number in gone:
                change.delete(("write", number))
                change.delete(("correlation", number))
            change.put("epoch", epoch.to_bytes(8, "big"))

    def load(self, graph: GraphBase, routes: Mapping[bytes, Route[Any]]) -> list[GuardedWrite[Any]]:
        """Return all stored writes in the order of their numbers.

        :raises WiringError: if a route is unknown; the store is unchanged
        :raises SchemaMismatch: if a route has another schema now
        :raises StoreDamaged: if the stored data is not a guarded write
        """
        writes: list[GuardedWrite[Any]] = []
        for entry in self._store.scan("write"):
            Format.GUARDED_WRITE.check_record(entry.value, self._store.path)
            try:
                kept = _WRITE.decode(entry.value)
            except msgspec.MsgspecError:
                kept = None
            if kept is None or kept.version != Format.GUARDED_WRITE.version:
                raise StoreDamaged(
                    "the stored data is not a guarded write",
                    fix="restore the file from a backup, or start with a new one",
                    path=str(self._store.path),
                    offset=0,
                )
            write = _unpacked(int(entry.key[-1]), kept, partial(_route, graph, routes))
            if (correlation := self._store.get(("correlation", write.number))) is not None:
                write.correlation = correlation.decode(errors="replace")
            writes.append(write)
        return writes


def _route(graph: GraphBase, routes: Mapping[bytes, Route[Any]], address: str, schema: bytes) -> Route[Any]:
    tag = Address.parse(address).tag
    known = routes.get(tag) or route_of(graph, tag)
    if known is None:
        raise WiringError(
            f"a stored guarded write uses {address}, which is not a route of this graph",
            fix="pass the route to graph.writes.persist, or declare it first",
            item=address,
        )
    if known.schema.id != schema:
        raise SchemaMismatch(
            f"a guarded write of {known.text} was stored with another schema",
            fix="use the earlier schema until the write has been published",
            route=known.text,
            expected=known.schema.id,
            found=schema,
        )
    return known


def _place(r: Route[Any] | None) -> tuple[str, bytes] | None:
    return None if r is None else (r.address, r.schema.id)


def _packed(write: GuardedWrite[Any], sending: bool) -> StoredWrite:
    fields = {name: getattr(write, name) for name in StoredWrite.__struct_fields__ if hasattr(write, name)}
    fields |= {name: _place(fields[name]) for name in _ROUTES}
    fields["value"] = write.target.encode_value(write.value)
    if write.watermark is not None:
        r, least = write.watermark
        fields["watermark"] = r.address, r.schema.id, least
    return StoredWrite(version=Format.GUARDED_WRITE.version, sending=sending, **fields)


def _unpacked(
    number: int, kept: StoredWrite, route_at: Callable[[str, bytes], Route[Any]]
) -> GuardedWrite[Any]:
    fields = msgspec.structs.asdict(kept)
    del fields["version"], fields["sending"]
    fields |= {name: route_at(*fields[name]) for name in _ROUTES if fields[name] is not None}
    fields["value"] = fields["target"].decode_value(kept.value)
    if kept.watermark is not None:
        fields["watermark"] = route_at(*kept.watermark[:2]), kept.watermark[2]
    return GuardedWrite(number, repeated=kept.sending, **fields)
