"""The `History` class: past events of one route, usable without a mesh.

A history consists of events and **gaps**, which describe what is missing. `Node.history` reads one from a
durable route, and `load` from a file written by `save`. `to_arrow` converts it to a table, `through` runs it
through operators, and `differences` compares it with another history.

Invariants:

- A history is immutable. Its events keep their ids, keys, parents and taints, even in a file.
- Events are presented in timestamp order. Operators receive them in storage order, as they did in production.

Its file is not encrypted, so that a test can open it without a mesh. A gap is no error, because nearly every
route with a retention has lost its beginning.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property
from itertools import batched
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn, cast, overload

from meshfold_core.durations import EventDuration, event_ns
from meshfold_core.extras import require_extra
from meshfold_core.guesses import explain_guesses
from meshfold_core.history.backtest import run_backtest
from meshfold_core.history.differences import ResultDifference, differences_of
from meshfold_core.history.encoded_events import EncodedEvents
from meshfold_core.history.gap import Gap
from meshfold_core.history.layout import Layout, sample_of
from meshfold_core.history.writer import HistoryWriter
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.model.versions import CurrentVersions
from meshfold_native import without_revisions

if TYPE_CHECKING:
    from meshfold_core.graph import Graph
    from meshfold_core.payloads.payloads import Payloads

__all__ = ("History",)


#: The number of events in each write to a file.
WRITTEN_MAX: Final = 65_536


@explain_guesses(
    {
        **dict.fromkeys(("to_df", "to_dataframe", "to_frame", "df", "head"), "use `to_pandas()`"),
        **dict.fromkeys(("to_csv", "to_parquet"), "use `save(path)`"),
        "to_polars": "use `polars.DataFrame(history)`",
        "events": "iterate over the history itself",
    }
)
class History[T]:
    """The past events of a route, in timestamp order. Returned by `Node.history` and `History.load`.

    `to_pandas` converts it to a dataframe. Libraries that accept Arrow data accept it directly:
    `polars.DataFrame(history)`, `pyarrow.table(history)`.

    >>> events = [graph.publish(celsius, value, time=time) for time, value in ((2, 21.0), (1, 20.0))]
    >>> History(celsius, events).values
    [20.0, 21.0]

    :param events: the events, in order of arrival
    :param payloads: opens their lazy payloads in `through`. `Node.history` passes those of its node
    :param replaced: whether they include replaced versions and withdrawals
    """

    def __init__(
        self,
        route: Route[T],
        events: Iterable[Event[T]],
        gaps: Iterable[Gap] = (),
        cursor: str | None = None,
        *,
        payloads: Payloads | None = None,
        replaced: bool = False,
    ) -> None:
        self._replaced = replaced
        self.route = route
        self._payloads = payloads
        #: if this is a page and more events follow, pass it to `Node.history` to get them. Otherwise None
        self.cursor = cursor
        #: what is missing, or may be. Each has `route`, `reason`, `events`, `since` and `until`
        self.gaps = tuple(gaps)
        #: In storage order. Tables and files are written from these, without holding all events at once.
        self._stored: EncodedEvents[T] | list[Event[T]] = (
            cast("EncodedEvents[T]", events) if isinstance(events, EncodedEvents) else list(events)
        )

    @property
    def _arrived(self) -> list[Event[T]]:
        if not isinstance(self._stored, list):
            self._stored = list(self._stored)
        return self._stored

    @property
    def _current(self) -> list[Event[T]]:
        return CurrentVersions(self._arrived).select(self._arrived)

    @cached_property
    def _events(self) -> list[Event[T]]:
        return sorted(self._arrived, key=attrgetter("time"))

    @property
    def _sample(self) -> Event[Any] | None:
        return sample_of(self._stored) if isinstance(self._stored, list) else self._stored.sample

    def __len__(self) -> int:
        return len(self._stored)

    def __iter__(self) -> Iterator[Event[T]]:
        return iter(self._events)

    @overload
    def __getitem__(self, index: int) -> Event[T]: ...
    @overload
    def __getitem__(self, index: slice) -> list[Event[T]]: ...
    def __getitem__(self, index: int | slice) -> Event[T] | list[Event[T]]:
        return self._events[index]

    @property
    def values(self) -> list[T]:
        """The value of each event."""
        return [event.value for event in self._events]

    @property
    def in_storage_order(self) -> list[Event[T]]:
        """The events in the order in which they were stored, which differs if some were uploaded late."""
        return list(self._arrived)

    def to_arrow(self) -> Any:
        """Return a `pyarrow.Table` with the columns `time`, `device`, `key`, one for each field, and `id`.

        A value that is not a record goes in the column `value`. Dates and times get their Arrow types, and a
        time without a zone is treated as UTC. Decimals are rounded to 18 places. A field that can hold
        several types becomes a JSON string. If a record has its own `time` field, the event's timestamp goes
        in `event_time`. The results of windows also have the columns `provisional`, `window_start` and
        `window_end`. All derived events have `state_partial`, which is true for those that are tainted as
        incomplete. A tensor becomes nested lists, in which a complex number is a pair. `meshfold why` takes
        the `id`. A history that was read with `replaced=True` also has `replaces`, `withdrawn` and `version`.

        :raises SchemaMismatch: if pyarrow is not installed
        :raises DecodeError: if a value does not fit its column,
            as a decimal with more than 20 digits before its point
        """
        from meshfold_core.history.table import in_time_order, table_of

        layout = Layout(self.route.schema, self._sample, replaced=self._replaced)
        table = in_time_order(layout, table_of(layout, self._stored))
        return table_of(layout, self._events) if table is None else table

    def to_pandas(self) -> Any:
        """Return a `pandas.DataFrame` with the columns of `to_arrow`. Times are timestamps in UTC.

        An integer column that has nulls gets the type `Int64`, so it loses no digits.

        :raises ConfigError: if pandas or pyarrow is not installed
        :raises DecodeError: as `to_arrow`
        """
        require_extra("to_pandas", "pandas", "pandas", "pyarrow")
        from meshfold_core.history.table import frame_of

        return frame_of(self.to_arrow())

    def __array__(self, *args: object, **options: object) -> NoReturn:
        # `pandas.DataFrame(history)` would otherwise make one column of events.
        raise TypeError("a History is not an array: use history.to_pandas(), or history.values")

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return self.to_arrow().__arrow_c_stream__(requested_schema)

    def save(self, path: str | Path) -> None:
        """Write the events to a file, **unencrypted**, in storage order.

        The file is complete when the call returns. Lazy payloads are not fetched: the file has only the
        metadata of such events, and a warning is logged.

        :param path: the file, which is replaced if it exists. Its extension selects the format. `.arrow`
            contains whole events and the gaps, and can be read by `load`. `.parquet`, `.csv` and `.jsonl`
            contain only the columns of `to_arrow`
        :raises ConfigError: if the extension is unknown, or the file cannot be written
        :raises SchemaMismatch, DecodeError: as `to_arrow`, for `.arrow` and `.parquet`
        """
        with HistoryWriter(Path(path), self.route, self._sample, replaced=self._replaced) as writer:
            for events in batched(self._stored, WRITTEN_MAX, strict=False):
                writer.write(events)
            writer.finish(self.gaps)

    @staticmethod
    def load[U](path: str | Path, route: Route[U]) -> History[U]:
        """Read an `.arrow` file written by `save` or `meshfold route export`. No mesh or key is needed.

        :param route: the route that was saved. Its schema may have changed, as for any reader
        :raises ConfigError: if the file cannot be read, is damaged, or is not a history of this route
        :raises SchemaMismatch: if the route does not read the saved schema, or pyarrow is not installed
        :raises UnsupportedFormat: if a newer Meshfold has written it
        """
        from meshfold_core.history.arrow_files import read_arrow_file

        events, gaps = read_arrow_file(Path(path), route)
        return History(
            route, events, gaps, replaced=len(CurrentVersions(events).select(events)) < len(events)
        )

    def through(self, build: Callable[[Graph], object], *others: History[Any]) -> Outputs:
        """Replay the events through operators, and return the history of each output route.

        The graph's clock follows the publish time of each event, so timers fire without real waiting. All
        windows close and all actors drain at the end, as in `Graph.finish`.

        The clock advances only when all actors are idle, so their execution mode
        does not change the results. On routes with `retention`, stages such as `debounce` and `lookup_join`
        use event time, as they do in a consumer. Stages that hold a value leave out the `gaps` that were not
        measured.

        Lazy payloads are fetched when a function or an actor needs them. That requires the node that returned
        the history to be running, and blocks, so do not call this in the node's event loop.

        :param build: a function that installs operators in an empty graph, as for `Node.pipeline`
        :param others: additional inputs, which are merged in publish order
        :raises WiringError: if no operator reads one of the routes, or one has failed for an event, or if
            an actor stalls as described in `Graph.finish`
        """
        histories = (self, *others)
        payloads = next(filter(None, (history._payloads for history in histories)), None)
        inputs = [(history.route, without_revisions(history._current), history.gaps) for history in histories]
        outputs = run_backtest(build, inputs, payloads)
        gaps = [gap for history in histories for gap in history.gaps]
        return Outputs(
            {route: History(route, events, gaps, payloads=payloads) for route, events in outputs.items()}
        )

    def differences(
        self, before: History[Any], *, tolerance: EventDuration = "0s"
    ) -> list[ResultDifference[T]]:
        """Compare this history with another, such as the output of production.

        Events with the same device, key and time are compared by value. The differences are in time order.
        Each has a `time`, `device` and `key`, the events `before` and `after`, and a `kind`: `changed`,
        `added` if only this history has the event, or `removed`.

        :param tolerance: how far apart the times of two matching events may be. Results of timers need some
            tolerance
        """
        return differences_of(before._events, self._events, event_ns(tolerance, "tolerance"))

    def __repr__(self) -> str:
        gaps = f", {len(self.gaps)} gaps" if self.gaps else ""
        return f"<History of {self.route.text}: {len(self)} events{gaps}>"


class Outputs(Mapping[Route[Any], History[Any]]):
    """The history of each route that a pipeline has written. Each has the gaps of the inputs."""

    def __init__(self, histories: dict[Route[Any], History[Any]]) -> None:
        self._histories = histories

    def __getitem__[U](self, route: Route[U]) -> History[U]:
        if route not in self._histories:
            raise KeyError(f"the pipeline does not write {route!r}, but {list(self._histories)}")
        return self._histories[route]

    def __iter__(self) -> Iterator[Route[Any]]:
        return iter(self._histories)

    def __len__(self) -> int:
        return len(self._histories)

    def __repr__(self) -> str:
        return repr(list(self._histories.values()))
