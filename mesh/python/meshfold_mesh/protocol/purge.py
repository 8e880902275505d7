"""The call with which an administrator removes a durable route, or accepts the loss of its events."""

from __future__ import annotations

from typing import Final

from meshfold_mesh.protocol.call import Call, ChangeRequest, Record

__all__ = ("DURABLE_PURGE", "PurgeRequest", "PurgeResponse")


class PurgeRequest(ChangeRequest, frozen=True):
    """The query `durable_purge`: remove all data of a route, and free its space."""

    route: str
    #: only accept the loss of its `lost_events`. The route may then have placeholders, or be empty for all
    lost: bool = False


class PurgeResponse(Record, frozen=True):
    """What the route held in the stream when it was last counted, or the lost events."""

    route: str
    events: int
    size_bytes: int


DURABLE_PURGE: Final = Call(
    "durable_purge",
    PurgeRequest,
    PurgeResponse,
    answered_by="leader",
    timeout_s=15.0,
    repeatable=False,
    changes_mesh=True,
)
