"""The parameters, request bodies and response bodies. The OpenAPI document is generated from them.

Optional fields are omitted instead of null, which client generators handle best.
"""

from datetime import datetime
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

__all__ = (
    "AckRequest",
    "CallRequest",
    "CallResponse",
    "Cause",
    "Delivery",
    "Event",
    "EventBatch",
    "EventPage",
    "FetchRequest",
    "FetchResponse",
    "FollowQuery",
    "Gap",
    "HistoryQuery",
    "LatestQuery",
    "NewEvent",
    "NoInput",
    "Problem",
    "PublishRequest",
    "PublishResponse",
    "RejectRequest",
    "RouteDeclaration",
    "RouteInfo",
    "RoutePage",
    "RoutesQuery",
    "SettleResponse",
    "WhyQuery",
    "WriteRequest",
    "WriteResponse",
)

KEY_CHARS_MAX: Final = 1024
EVENTS_MAX: Final = 1000

_Value = Annotated[Any, Meta(description="A value that matches the JSON Schema of the route.")]
_Key = Annotated[str, Meta(max_length=KEY_CHARS_MAX, description="The key, such as the name of a tag.")]
_Device = Annotated[
    str, Meta(min_length=1, max_length=KEY_CHARS_MAX, description="The device that an event is about.")
]
_Time = Annotated[datetime, Meta(tz=True, description="An event time, as in RFC 3339.")]
_TimeText = Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
_Parents = Annotated[
    list[str], Meta(max_length=64, description="The ids of the events that caused this one.")
]
_Cursor = Annotated[str, Meta(description="An opaque position. It is valid on every API node.")]
_Limit = Annotated[int, Meta(ge=1, le=10_000, description="The maximum size of the page.")]
_Timeout = Annotated[float, Meta(ge=0.1, le=300, description="The deadline, in seconds.")]
_Receipts = Annotated[list[str], Meta(min_length=1, max_length=1000)]


class _Input(msgspec.Struct, forbid_unknown_fields=True):
    pass


class NoInput(_Input):
    """An operation without parameters."""


class Problem(msgspec.Struct):
    """An error, as in RFC 9457."""

    type: str
    title: str
    status: int
    detail: str
    code: Annotated[str, Meta(description="A stable error code, such as `security.grant_denied`.")]
    fix: Annotated[str, Meta(description="What to do about it. It can be empty.")]
    retryable: Annotated[bool, Meta(description="Whether the same request can succeed later.")]
    may_have_run: (
        Annotated[bool, Meta(description="Whether a call that timed out may have run.")] | UnsetType
    ) = UNSET


class NewEvent(_Input):
    """An event to publish. Its time defaults to the clock of the API node."""

    value: _Value
    device: _Device | UnsetType = UNSET
    key: _Key | UnsetType = UNSET
    time: _Time | UnsetType = UNSET
    parents: _Parents | UnsetType = UNSET
    taints: (
        Annotated[list[str], Meta(max_length=64, description="Pass on the taints of the parents.")]
        | UnsetType
    ) = UNSET
    labels: (
        Annotated[list[str], Meta(max_length=64, description="Pass on the labels of the parents.")]
        | UnsetType
    ) = UNSET
    traceparent: (
        Annotated[str, Meta(max_length=55, description="Overrides the header for this event.")] | UnsetType
    ) = UNSET


class PublishRequest(_Input):
    """A batch of events. With `producer` and `sequence`, it is safe to retry on any API node."""

    events: Annotated[list[NewEvent], Meta(min_length=1, max_length=EVENTS_MAX)]
    producer: (
        Annotated[
            str, Meta(min_length=1, max_length=128, description="A new UUID for each run of the client.")
        ]
        | UnsetType
    ) = UNSET
    sequence: (
        Annotated[
            int,
            Meta(
                ge=1,
                le=2**53 - 1,
                description="The number of the first event. A producer numbers its events on a route from 1.",
                extra_json_schema={"format": "int64"},
            ),
        ]
        | UnsetType
    ) = UNSET


class PublishResponse(msgspec.Struct):
    """The ids of the published events. `stored` is false on a live route, which delivers at most once."""

    ids: list[str]
    stored: bool


class WithdrawRequest(_Input, kw_only=True):
    """Without `corrects`, a token states the `producer` with which it has published the reading, if any."""

    producer: Annotated[str, Meta(min_length=1, max_length=128)] | UnsetType = UNSET


class ReplaceRequest(WithdrawRequest):
    """The new value of a reading."""

    value: _Value


class CorrectionResponse(msgspec.Struct):
    """The ids of the stored correction, and of the first version of its reading."""

    id: str
    replaces: str


class Event(msgspec.Struct):
    """An event. The value of a lazy payload is null."""

    id: str
    time: _TimeText
    value: _Value
    taints: list[str]
    traceparent: str
    provisional: Annotated[bool, Meta(description="Whether it is a result that a later event will replace.")]
    key: str | UnsetType = UNSET
    device: str | UnsetType = UNSET
    result_id: (
        Annotated[str, Meta(description="The same for all updates of one result of a window.")] | UnsetType
    ) = UNSET
    labels: list[str] | UnsetType = UNSET
    window_start: Annotated[_TimeText, Meta(description="The start of a result's window.")] | UnsetType = (
        UNSET
    )
    window_end: Annotated[_TimeText, Meta(description="The exclusive end of that window.")] | UnsetType = (
        UNSET
    )
    replaces: (
        Annotated[str, Meta(description="For a correction: the id of the first version.")] | UnsetType
    ) = UNSET
    withdrawn: (
        Annotated[bool, Meta(description="True for a withdrawal, whose value is null.")] | UnsetType
    ) = UNSET


class Gap(msgspec.Struct):
    """Events that are missing from a history."""

    reason: str
    detail: str


class EventPage(msgspec.Struct):
    """A page of events. The last page has no cursor, and lists the gaps."""

    events: list[Event]
    gaps: list[Gap]
    cursor: _Cursor | UnsetType = UNSET


class EventBatch(msgspec.Struct):
    """The data of one server-sent event. `missed` counts the events that were lost before it."""

    events: list[Event]
    missed: int


class LatestQuery(_Input):
    """Selects the latest events."""

    device: _Device | UnsetType = UNSET
    key: _Key | UnsetType = UNSET
    limit: _Limit = 1000
    cursor: _Cursor | UnsetType = UNSET
    format: Literal["json", "csv", "arrow"] = "json"


class HistoryQuery(LatestQuery):
    """Selects stored events."""

    since: Annotated[
        str, Meta(description="`first`, an event time as in RFC 3339, or an age such as `1d`.")
    ] = "first"
    until: _Time | UnsetType = UNSET
    replaced: Annotated[bool, Meta(description="Include replaced versions and withdrawals.")] = False


class FollowQuery(_Input):
    """Selects the events of a stream."""

    device: _Device | UnsetType = UNSET
    key: _Key | UnsetType = UNSET
    since: Annotated[str, Meta(description="Where to start: `now`, `first`, or an event time.")] = "now"
    latest: Annotated[
        bool, Meta(description="Get the latest event of each key, and those that replace it.")
    ] = False
    provisional: (
        Annotated[bool, Meta(description="Include provisional results. Defaults to the value of `latest`.")]
        | UnsetType
    ) = UNSET
    corrections: Annotated[
        bool, Meta(description="Include the replacements and withdrawals of events that were sent.")
    ] = False


class FetchRequest(_Input):
    """The options of a fetch."""

    limit: Annotated[int, Meta(ge=1, le=1000, description="The maximum number of events.")] = 100
    wait: Annotated[float, Meta(ge=0, le=30, description="The seconds to wait for the first event.")] = 0
    lease: Annotated[
        float, Meta(ge=1, le=43_200, description="The seconds until an unacknowledged event is retried.")
    ] = 30
    since: Annotated[
        str, Meta(description="Where a new consumer starts: `first`, `last`, `seq:N`, or an event time.")
    ] = "first"
    corrections: (
        Annotated[bool, Meta(description="Whether the consumer gets corrections. It keeps the last choice.")]
        | UnsetType
    ) = UNSET


class Delivery(msgspec.Struct):
    """A leased event. Its attempts count from 1."""

    event: Event
    attempt: int
    receipt: str


class FetchResponse(msgspec.Struct):
    """The leased events, in order."""

    deliveries: list[Delivery]


class AckRequest(_Input):
    """The deliveries that were processed."""

    receipts: _Receipts


class RejectRequest(_Input):
    """The deliveries that have failed."""

    receipts: _Receipts
    reason: Annotated[str, Meta(max_length=500)] = ""
    retry: Annotated[bool, Meta(description="False makes them dead letters at once.")] = True
    delay: (
        Annotated[
            float, Meta(ge=0, le=86_400 * 366, description="The seconds to wait instead of the backoff.")
        ]
        | UnsetType
    ) = UNSET


class SettleResponse(msgspec.Struct):
    """The receipts that had no effect, because their leases had already ended."""

    expired: list[str]


class CallRequest(_Input):
    """The request of a call."""

    value: _Value
    timeout: _Timeout = 10


class CallResponse(msgspec.Struct):
    """The response of a call."""

    value: Any


class WriteRequest(_Input):
    """A value for the owner of a device."""

    value: _Value
    key: _Key | UnsetType = UNSET
    parents: _Parents | UnsetType = UNSET
    timeout: _Timeout = 5


class WriteResponse(msgspec.Struct):
    """The outcome of a write, and the value that the device reported. `taken`: no device reacted in time."""

    id: str
    owner: str
    state: Literal["acknowledged", "refused", "reported", "taken"]
    value: Any


class RouteDeclaration(_Input):
    """A durable route."""

    schema: Annotated[
        Any,
        Meta(
            description="A type or a table of types, as in a gateway file.",
            examples=["float", {"celsius": "float", "note": "str?"}],
        ),
    ]
    retention: Annotated[str, Meta(max_length=32, description="A duration, or `forever`.")] = "7d"
    version: Annotated[
        int, Meta(ge=1, le=2**31 - 1, description="Increment it for an incompatible schema.")
    ] = 1
    unit: Annotated[str, Meta(max_length=32)] | UnsetType = UNSET


class RouteInfo(msgspec.Struct):
    """A route, a call or a setpoint, with the JSON Schema of its values or requests."""

    route: str
    kind: Literal["live", "durable", "call", "write"]
    schema: dict[str, Any]
    version: int
    permissions: Annotated[
        list[str], Meta(description="The caller's verbs: `reads`, `publishes`, `declares`, `calls`.")
    ]
    unit: str | UnsetType = UNSET


class RoutesQuery(_Input):
    """Selects a page of routes."""

    limit: _Limit = 1000
    cursor: _Cursor = ""


class RoutePage(msgspec.Struct):
    """A page of routes. `complete` is false if the voters did not respond."""

    routes: list[RouteInfo]
    complete: bool
    cursor: _Cursor | UnsetType = UNSET


class WhyQuery(_Input):
    """Selects the causes of an event."""

    offset: Annotated[int, Meta(ge=0, le=2**31 - 1, description="The number of direct causes to skip.")] = 0


class Cause(msgspec.Struct):
    """An event and its causes. `known` is false if it was not found, or the caller may not read it."""

    id: str
    known: bool
    truncated: bool
    causes: list[Cause]
    route: str | UnsetType = UNSET
    time: _TimeText | UnsetType = UNSET
    operator: str | UnsetType = UNSET
    device: str | UnsetType = UNSET
    key: str | UnsetType = UNSET
    preview: Annotated[str, Meta(description="The value as shortened JSON text.")] | UnsetType = UNSET
    missing: Annotated[str, Meta(description="Why it is not known, such as `expired`.")] | UnsetType = UNSET
    direct: Annotated[bool, Meta(description="False if unknown events lie in between.")] | UnsetType = UNSET
