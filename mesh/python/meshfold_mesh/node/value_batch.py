"""`ValueBatch`: the arguments of `Node.publish_many`, and how many of its values are published."""

import contextlib
from collections.abc import Generator, Mapping
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from meshfold_core.durations import instant_ns
from meshfold_core.errors import MeshfoldError, WiringError, WouldBlock
from meshfold_core.graph import Graph
from meshfold_core.model.envelope import Envelope
from meshfold_core.model.route import Route
from meshfold_mesh.base.pending import raise_pending

if TYPE_CHECKING:
    from meshfold_mesh.durable.writing.attribution import RouteAttribution

__all__ = ("PART_EVENTS", "ValueBatch")

#: The events that are published at a time. They fit into the queue of every publisher.
PART_EVENTS: Final = 16_384
_NOTE: Final = "publish_many has published"


class ValueBatch:
    """Values with their times and keys, which are published in order.

    :param envelope: what every event inherits
    :raises WiringError: if an argument is not a column, a time or a key is invalid, or the lengths differ
    """

    def __init__(self, route: Route[Any], values: Any, times: Any, keys: Any, envelope: Envelope) -> None:
        self._route = route
        self._values = _values_of(route, values)
        self._times = None if times is None else _times_of(times)
        self._keys = None if keys is None else [_key_of(key) for key in _list_of(keys, "keys")]
        self._envelope = envelope
        self.count = len(self._values)
        self.published = 0
        for name, column in (("times", self._times), ("keys", self._keys)):
            if column is not None and len(column) != self.count:
                what = f"there are {self.count} values, but {len(column)} {name}"
                raise WiringError(what, fix="pass one for each value", item=name)

    def check(self, start: int) -> None:
        """Publish the part that begins at an index in a temporary graph, so that invalid values raise."""
        with Graph() as graph:
            part = slice(start, start + PART_EVENTS)
            times = self._times and self._times[part]
            keys = self._keys and [key or "" for key in self._keys[part]]
            graph.publish_many(self._route, self._values[part], times=times, keys=keys)

    def try_publish(self, publisher: Graph | RouteAttribution, graph: Graph, end: int) -> None:
        """Publish the values before an index, until one would have to wait."""
        keys = self._keys and self._keys[self.published : end]
        # `Graph.publish_many` takes no envelope, and needs a key for all values or for none.
        if not self._envelope and None not in (keys or ()):
            count = min(end - self.published, graph.flow.room(self._route))
            part = slice(self.published, self.published + count)
            if count:
                times = self._times and self._times[part]
                publisher.publish_many(
                    self._route, self._values[part], times=times, keys=keys and keys[:count]
                )
                self.published += count
        while self.published < end:
            try:
                publisher.try_publish(self._route, self._values[self.published], **self._next_envelope())
            except WouldBlock:
                return
            self.published += 1

    async def publish(self, publisher: Graph | RouteAttribution, graph: Graph, end: int) -> None:
        """Publish the values before an index, and wait for capacity where necessary."""
        self.try_publish(publisher, graph, end)
        while self.published < end:
            await publisher.apublish(self._route, self._values[self.published], **self._next_envelope())
            self.published += 1
            self.try_publish(publisher, graph, end)

    @contextlib.contextmanager
    def noting_progress(self) -> Generator[None]:
        """Add a note to an error that says where to resume. After the first value, none invites a retry."""
        try:
            try:
                yield
            except MeshfoldError as error:
                if self.published:
                    raise_pending(error)
                raise
        except Exception as error:
            # A publisher raises the same object for all callers while its failure lasts.
            notes = [note for note in getattr(error, "__notes__", ()) if not note.startswith(_NOTE)]
            error.__notes__ = [*notes, f"{_NOTE} the first {self.published} of {self.count} values"]
            raise

    def _next_envelope(self) -> Envelope:
        time = self._times[self.published] if self._times else None
        key = self._keys[self.published] if self._keys else None
        return {**self._envelope, "time": time, "key": key}


def _values_of(route: Route[Any], values: Any) -> Any:
    """Return the values as a list, or as an array whose rows are the values."""
    if route.schema.kind == "numpy" and hasattr(values, "__array_interface__"):
        return values
    if route.schema.kind == "arrow" and hasattr(values, "__arrow_c_stream__"):
        from meshfold_core.schema.arrow_codec import record_batches

        return list(record_batches(values))
    if hasattr(values, "columns"):
        raise WiringError(
            f"values cannot be of the type {type(values).__name__}",
            fix='pass one column, or a value per row: [Order(**row) for row in table.to_dict("records")]',
            item="values",
        )
    return _list_of(values, "values")


def _times_of(times: Any) -> list[int]:
    dtype = getattr(times, "dtype", None)
    if getattr(dtype, "kind", None) == "M" and getattr(dtype, "pyarrow_dtype", None) is None:
        if getattr(dtype, "tz", None) is None:
            fix = 'localize them, as in pandas.DatetimeIndex(times).tz_localize("UTC")'
            raise WiringError("the times have no time zone", fix=fix, item="times")
        if times.isna().any():
            raise WiringError("some of the times are missing", fix="drop those rows", item="times")
        # This creates no `Timestamp` for each value.
        times = times.array.as_unit("ns").asi8
    return [time if type(time) is int else instant_ns(time, "times") for time in _list_of(times, "times")]


def _key_of(key: object) -> Any:
    if key is None or isinstance(key, str):
        return key
    if isinstance(key, UUID):
        return str(key)
    raise WiringError(f"the key {key!r:.60} is not a string", fix="convert the keys with str()", item="keys")


def _list_of(column: Any, name: str) -> list[Any]:
    # Iterating over these would yield characters, bytes or the names of columns.
    is_whole = issubclass(type(column), str | bytes | bytearray | Mapping) or hasattr(column, "columns")
    if not is_whole and getattr(column, "ndim", None) != 0:
        for method in ("tolist", "to_list", "to_pylist"):
            if hasattr(column, method):
                return list(getattr(column, method)())
        if hasattr(column, "__iter__"):
            return list(column)
    fix = "pass a list or one column of a table, with an entry for each event"
    raise WiringError(f"{name} cannot be of the type {type(column).__name__}", fix=fix, item=name)
