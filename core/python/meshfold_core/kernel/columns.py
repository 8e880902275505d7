"""Columnar access to events, without a Python object for each event."""

import copy
from typing import TYPE_CHECKING, Any, Final, Literal

from meshfold_core.errors import DecodeError, PayloadGone, WiringError
from meshfold_core.schema.codec import CODEC_ERRORS, one_line

if TYPE_CHECKING:
    from meshfold_core.model.route import Route
    from meshfold_native import Queue

__all__ = ("Columns",)

#: Maximum number of events in one `Columns`.
COLUMN_EVENTS_MAX: Final = 65_536
#: Schema kind -> (memoryview format of its column, bytes of one value).
_SCALARS: Final[dict[str, tuple[Literal["d", "q", "?"], int]]] = {
    "float": ("d", 8),
    "int": ("q", 8),
    "bool": ("?", 1),
}


class Columns:
    """Consecutive events of one producer on one route, with the same taints, as read-only arrays.

    `numpy.asarray(columns.values)` creates a NumPy array without copying.
    """

    __slots__ = ("_data", "devices", "incarnation", "keys", "producer", "route", "seqs", "taints", "times")

    def __init__(self, r: Route[Any], row: tuple[Any, ...]) -> None:
        seqs, times, data, (keys, devices), taints, producer, incarnation = row
        self.route = r
        #: sequence numbers, unsigned 64-bit; not consecutive if events were lost
        self.seqs = memoryview(seqs).cast("Q")
        #: device times in ns, 64-bit
        self.times = memoryview(times).cast("q")
        #: the key of each event, or None if no event has one
        self.keys: list[str | None] | None = keys
        #: the same for their devices
        self.devices: list[str | None] | None = devices
        self.taints: list[str] = taints
        self.producer: bytes = producer
        self.incarnation: bytes = incarnation
        self._data: bytes | None = data

    def __len__(self) -> int:
        return len(self.seqs)

    @property
    def values(self) -> Any:
        """The values as a memoryview of doubles, 64-bit ints or bools.

        For a NumPy schema, an array with an additional leading axis.

        :raises PayloadGone: if only the metadata of the events was received
        :raises DecodeError: if the bytes of a remote producer are not valid values
        """
        schema = self.route.schema
        data = self._data
        if data is None:
            raise PayloadGone(
                f"only the metadata of {self.route.text} was received",
                fix="read the route with a grant for PAYLOAD_OPEN",
                route=self.route.text,
            )
        if schema.kind not in _SCALARS:
            codec: Any = schema.codec
            try:
                return codec.column(data, len(self))
            except CODEC_ERRORS as error:
                raise self._misfit(one_line(error)) from None
        form, size = _SCALARS[schema.kind]
        if len(data) != size * len(self) or (form == "?" and max(data, default=0) > 1):
            raise self._misfit(f"{len(data)} bytes for {len(self)} values")
        return memoryview(data).cast(form)

    def without_payload(self) -> Columns:
        """Return the same columns without values, for readers that may see only metadata."""
        bare = copy.copy(self)
        bare._data = None
        return bare

    def _misfit(self, why: str) -> DecodeError:
        return DecodeError(
            f"{why} are not {self.route.schema.name} for {self.route.text}", fix="", reason="schema"
        )

    def __repr__(self) -> str:
        return f"Columns({self.route.text}, {len(self)} events, {self.seqs[0]} to {self.seqs[-1]})"


def check_columnar(r: Route[Any]) -> None:
    """Check that the values of a route have columns.

    :raises WiringError: unless the schema is float, int, bool, or numpy with a fixed shape
    """
    schema = r.schema
    fixed = schema.kind == "numpy" and schema.codec is not None and None not in schema.codec.shape["shape"]
    if schema.kind not in _SCALARS and not fixed:
        raise WiringError(
            f"values of {r.text} have no columns: {schema.kind}",
            fix="read its events, or lists of them with batch=True",
            item=r.text,
        )


def take_columns(queue: Queue, r: Route[Any]) -> Columns | None:
    """Take the next columns from a queue. None if no event waits."""
    row = queue.take_columns(COLUMN_EVENTS_MAX)
    return None if row is None else Columns(r, row)
