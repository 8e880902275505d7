"""`History`: past events of one route, which need no mesh any more.

Nouns
- A **history** has events and **gaps**, which say what is missing.
  A **difference** is a result that two histories do not share.

Verbs
- `Node.history` reads one from the store, and `load` from the file of `save`.
- `to_arrow` makes a table of it, `through` runs it through operators,
  and `differences` compares it with another one.

Invariants
- A history does not change. Its events keep their ids, keys, parents and taints, also in a file.
- Events are shown in the order of their times. Operators get them in the order in which they were stored,
  as production did.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar, overload

from meshfold_core.durations import EventDuration, event_ns
from meshfold_core.history.differences import ResultDifference, differences_of
from meshfold_core.history.gap import Gap
from meshfold_core.history.layout import Layout
from meshfold_core.history.trial import run_trial
from meshfold_core.history.writer import HistoryWriter
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route

if TYPE_CHECKING:
    from meshfold_core.graph import Graph

__all__ = ("History",)

T = TypeVar("T")
U = TypeVar("U")

#: Events that are written to a file at once.
WRITTEN_MAX: Final = 65_536


class History(Generic[T]):
    """Past events of a route, in the order of their times. `Node.history` and `History.load` return one.

    Libraries that take Arrow take it as it is: `polars.DataFrame(history)`, `pyarrow.table(history)`.

    >>> events = [graph.publish(celsius, value, time=time) for time, value in ((2, 21.0), (1, 20.0))]
    >>> History(celsius, events).values
    [20.0, 21.0]

    :param events: in the order in which they have arrived
    """

    def __init__(self, route: Route[T], events: Iterable[Event[T]], gaps: Iterable[Gap] = ()) -> None:
        self.route = route
        #: what is missing, or may be. Each has `route`, `reason`, `events`, `since` and `until`
        self.gaps = tuple(gaps)
        self._arrived = list(events)
        self._events = sorted(self._arrived, key=attrgetter("time"))

    def __len__(self) -> int:
        return len(self._events)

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

    def to_arrow(self) -> Any:
        """Return a `pyarrow.Table` with the columns `time` and `key`, and one for each field.

        A value that is no record is in `value`.

        Dates and times get their Arrow types, and a time without a zone counts as UTC. Decimals are rounded
        to 18 places. A field that can have values of several types is JSON text. If a record has a field
        `time`, the time of the event is `event_time`.

        :raises SchemaMismatch: if pyarrow is not installed
        :raises DecodeError: if a value does not fit its column,
            as a decimal with more than 20 digits before its point
        """
        from meshfold_core.history.table import table_of

        return table_of(Layout(self.route.schema, next(iter(self._events), None)), self._events)

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return self.to_arrow().__arrow_c_stream__(requested_schema)

    def save(self, path: str | Path) -> None:
        """Write the events to a file, **not encrypted**, in the order in which they were stored.

        It is complete on return.

        :param path: its ending chooses the format. `load` reads `.arrow`, which has whole events and
            the gaps. `.parquet`, `.csv` and `.jsonl` have only the columns of `to_arrow`. An earlier
            file is replaced
        :raises ConfigError: if the ending is unknown, or the file cannot be written
        :raises SchemaMismatch, DecodeError: as `to_arrow`, for `.arrow` and `.parquet`
        """
        with HistoryWriter(Path(path), self.route) as writer:
            for start in range(0, len(self._arrived), WRITTEN_MAX):
                writer.write(self._arrived[start : start + WRITTEN_MAX])
            writer.finish(self.gaps)

    @staticmethod
    def load(path: str | Path, route: Route[U]) -> History[U]:
        """Read an `.arrow` file of `save` or `meshfold route export`. It needs no mesh and no key.

        :param route: the route that was saved. Its schema may have changed, as for any reader
        :raises ConfigError: if the file cannot be read, is damaged, or is not a history of this route
        :raises SchemaMismatch: if the route does not read the saved schema, or pyarrow is not installed
        :raises NewerFormat: if a newer Meshfold has written it
        """
        from meshfold_core.history.arrow_files import read_arrow_file

        return History(route, *read_arrow_file(Path(path), route))

    def through(self, build: Callable[[Graph], object], *others: History[Any]) -> Outputs:
        """Run the events through operators, and return the history of each route that those write.

        The graph's clock shows when each event was published, so timers fire without any waiting.
        At the end all windows close.

        :param build: installs operators in an empty graph, like the function of `Node.pipeline`
        :param others: further inputs. They are merged in the order in which their events were published
        :raises WiringError: if no operator reads one of the routes, or one has failed for an event
        """
        histories = (self, *others)
        outputs = run_trial(build, [(history.route, history._arrived) for history in histories])
        gaps = [gap for history in histories for gap in history.gaps]
        return Outputs({route: History(route, events, gaps) for route, events in outputs.items()})

    def differences(
        self, before: History[Any], *, tolerance: EventDuration = "0s"
    ) -> list[ResultDifference[T]]:
        """Return how this history differs from another one, such as the outputs of production,
        in the order of time.

        Events with the same key and time are compared by their values. Each difference has `time`, `key`,
        the events `before` and `after`, and its `kind`: `changed`, `added` if only this history has the
        event, or `removed`.

        :param tolerance: how far the times of two such events may be apart. The results of timers need some
        """
        return differences_of(before._events, self._events, event_ns(tolerance, "tolerance"))

    def __repr__(self) -> str:
        gaps = f", {len(self.gaps)} gaps" if self.gaps else ""
        return f"<History of {self.route.text}: {len(self)} events{gaps}>"


class Outputs(Mapping[Route[Any], History[Any]]):
    """The history of each route that a pipeline has written. Each has the gaps of the inputs."""

    def __init__(self, histories: dict[Route[Any], History[Any]]) -> None:
        self._histories = histories

    def __getitem__(self, route: Route[U]) -> History[U]:
        if route not in self._histories:
            raise KeyError(f"the pipeline does not write {route!r}, but {list(self._histories)}")
        return self._histories[route]

    def __iter__(self) -> Iterator[Route[Any]]:
        return iter(self._histories)

    def __len__(self) -> int:
        return len(self._histories)

    def __repr__(self) -> str:
        return repr(list(self._histories.values()))
