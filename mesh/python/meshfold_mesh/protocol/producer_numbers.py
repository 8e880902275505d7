"""The calls about the highest sequence number of each named producer, which outlasts its events."""

from typing import Annotated, Final

import msgspec

from meshfold_core.model.registry import Action
from meshfold_mesh.protocol.access import Access, OnRoutes
from meshfold_mesh.protocol.call import Call, ChangeRequest, Count, Empty, Record
from meshfold_mesh.protocol.paging import RouteName

__all__ = (
    "DURABLE_NUMBER",
    "DURABLE_SAVE_NUMBERS",
    "NUMBERS_LEVEL",
    "NUMBERS_MAX",
    "HighestNumber",
    "NumberQuery",
    "SaveNumbers",
)

#: The format level from which the voters keep the numbers.
NUMBERS_LEVEL: Final = 5
#: The most recent producers whose numbers are kept for one writer of a route.
NUMBERS_MAX: Final = 4096

_Tag = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]


class SaveNumbers(ChangeRequest, frozen=True):
    """The query `durable_save_numbers`: the broker has stored these events of the sender's producers."""

    route: RouteName
    #: each producer with its highest number, the most recent one last
    numbers: Annotated[list[tuple[_Tag, Count]], msgspec.Meta(max_length=NUMBERS_MAX)]


class NumberQuery(Record, frozen=True):
    """The query `durable_number`."""

    route: RouteName
    producer: _Tag


class HighestNumber(Record, frozen=True):
    """The highest number that the sender, or a writer in its producer group, has saved, or 0."""

    number: Count


DURABLE_SAVE_NUMBERS: Final = Call(
    "durable_save_numbers",
    SaveNumbers,
    Empty,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(OnRoutes(Action.OWN, "route")),
    is_binary=True,
    request_since=NUMBERS_LEVEL,
    response_since=NUMBERS_LEVEL,
)
DURABLE_NUMBER: Final = Call(
    "durable_number",
    NumberQuery,
    HighestNumber,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(OnRoutes(Action.OWN, "route")),
    request_since=NUMBERS_LEVEL,
    response_since=NUMBERS_LEVEL,
)
