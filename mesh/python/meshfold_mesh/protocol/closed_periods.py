"""The messages that close a period of a pipeline's results, and list the differences in it."""

from typing import Annotated, Any, Final

import msgspec

from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_mesh.protocol.access import Access, ControlsConsumer
from meshfold_mesh.protocol.call import Call, ChangeRequest, Count, Record
from meshfold_mesh.protocol.consumers import ConsumerName, RewindLimits, TaskId
from meshfold_mesh.protocol.field_types import ElectionName, Int64, Name

__all__ = (
    "CONSUMER_CLOSE",
    "CONSUMER_DIFFERENCES",
    "DIFFERENCES_MAX",
    "ClosePeriod",
    "ClosedPeriod",
    "Difference",
    "DifferencePage",
    "ListDifferences",
)

#: The most differences in one list.
DIFFERENCES_MAX: Final = 20_000


class ClosePeriod(ChangeRequest, frozen=True):
    """The query `consumer_close`: the results of a pipeline from before an event time are not to change."""

    consumer: ConsumerName
    until_ns: Count


class ClosedPeriod(Record, frozen=True):
    """The time before which the results are closed. It is later than the requested one if it was before."""

    until_ns: Count


class ListDifferences(Record, frozen=True):
    """The query `consumer_differences`, to the node of a task. Repeat it until the response `is_last`."""

    name: ElectionName
    task: TaskId
    #: identifies the list
    request: Annotated[str, msgspec.Meta(min_length=1, max_length=32)]
    #: the results from one time to before another, as far as they are closed
    since_ns: Count = 0
    until_ns: Count | None = None
    #: how many differences the sender already has
    offset: Count = 0
    #: if set, it lists what a rewind with these limits would change, closed or not
    rewind: RewindLimits | None = None


class Difference(Record, frozen=True):
    """A result that a batch run over the stored input would not give."""

    route: Name
    device: str | None
    key: str | None
    time_ns: Int64
    window_start_ns: Int64 | None
    window_end_ns: Int64 | None
    #: whether there is a stored and a recomputed result, and their values as plain data
    is_stored: bool
    is_recomputed: bool
    stored: Any = None
    recomputed: Any = None
    #: why the values are omitted: `permission` or `size`
    omitted: Name = ""
    #: whether the recomputed result is tainted `STATE_PARTIAL`
    is_partial: bool = False
    #: whether the stored result is of an earlier version of the program, or from before a seek
    is_of_earlier_version: bool = False


class DifferencePage(Record, frozen=True):
    """The next differences, the newest first. It has none while the task is still recomputing."""

    differences: Annotated[list[Difference], msgspec.Meta(max_length=DIFFERENCES_MAX)] = []
    is_last: bool = False
    #: the time before which the results of the task are closed, or 0
    closed_ns: Count = 0
    #: if the list is cut: the time of the newest difference that it lacks
    cut_ns: Int64 | None = None
    #: the results that it could not compare, because something has expired or is lost
    unchecked: Count = 0
    #: the outputs that it cannot recompute
    unchecked_routes: list[Name] = []


CONSUMER_CLOSE: Final = Call(
    "consumer_close",
    ClosePeriod,
    ClosedPeriod,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    request_since=CORRECTIONS_LEVEL,
    response_since=CORRECTIONS_LEVEL,
    access=Access(ControlsConsumer("consumer.name", "close a period of")),
)
CONSUMER_DIFFERENCES: Final = Call(
    "consumer_differences",
    ListDifferences,
    DifferencePage,
    answered_by="node",
    timeout_s=15.0,
    repeatable=True,
    changes_mesh=False,
    request_since=CORRECTIONS_LEVEL,
    response_since=CORRECTIONS_LEVEL,
    access=Access(
        ControlsConsumer("name", "list the differences of"),
        scope="The values need `PAYLOAD_OPEN` on the output",
    ),
)
