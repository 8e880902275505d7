"""A single durable, versioned value that is updated by compare-and-set."""

import struct
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from meshfold_core.errors import SchemaMismatch, StoreDamaged
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.stores.keyspace import Key, Keyspace

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel

__all__ = ("Snapshot", "SnapshotStore")

#: Header of a stored value: schema id and schema version. The encoded value follows.
_HEAD: Final = struct.Struct(">8sI")


@dataclass(frozen=True, slots=True)
class Snapshot[T]:
    """A value and the version of its write."""

    version: int
    value: T


class SnapshotStore[T]:
    """One durable value in a keyspace, with the schema of a route.

    :param store: the keyspace
    :param route: the route with the schema. `publish_latest` publishes there
    :param key: the key in the keyspace. The default is the address of the route
    """

    def __init__(self, store: Keyspace, route: Route[T], key: Key | None = None) -> None:
        self._store = store.prefix("snapshot")
        self._route = route
        self._key: Key = key if key is not None else route.address

    def latest(self) -> Snapshot[T] | None:
        """Return the value and its version, or None.

        :raises SchemaMismatch: if it was written with another schema
        :raises StoreDamaged: if the stored data is not a snapshot
        """
        entry = self._store.entry(self._key)
        if entry is None:
            return None
        if len(entry.value) < _HEAD.size:
            raise StoreDamaged(
                f"the stored data of {len(entry.value)} bytes is not a snapshot",
                fix="delete the key, or use another one",
                path=str(self._store.path),
                offset=0,
            )
        schema_id, version = _HEAD.unpack_from(entry.value)
        schema = self._route.schema
        if (schema_id, version) != (schema.id, schema.version):
            raise SchemaMismatch(
                f"the snapshot of {self._route.text} was written with another schema, version {version}",
                fix="read it with the schema it was written with",
                route=self._route.text,
                expected=schema.id,
                found=schema_id,
            )
        return Snapshot(entry.version, self._route.decode_value(entry.value[_HEAD.size :]))

    def write(self, value: T, expected: int) -> int | None:
        """Write a value if the version is still `expected` (0: nothing was written yet).

        Return the new version, or None otherwise.

        The value is on disk when this returns.
        Of two writers with the same `expected`, at most one succeeds.

        :raises EncodeError: if the value does not match the schema
        :raises StoreUnavailable: if it cannot be written; nothing was changed
        """
        schema = self._route.schema
        data = _HEAD.pack(schema.id, schema.version) + self._route.encode_value(value)
        return self._store.compare_and_set(self._key, data, expected)

    def publish_latest(self, graph: Kernel) -> Event[T] | None:
        """Publish the value on the route and return its event. None if there is no value.

        Raises the same errors as `latest` and `Graph.publish`.
        """
        newest = self.latest()
        return None if newest is None else graph.publish(self._route, newest.value)
