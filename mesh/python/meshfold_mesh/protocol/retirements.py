"""The content of the entry by which the voters end the origins of retired nodes and removed sites."""

from typing import Annotated, Final

import msgspec

from meshfold_core.record_codec import Codec, EarlierShape
from meshfold_mesh.protocol.field_types import Int64
from meshfold_mesh.protocol.producer_groups import GROUPS_MAX

__all__ = (
    "CONFIRMED_MAX",
    "RETIRED_MAX",
    "RETIREMENTS",
    "VOTERS_GROUP",
    "WHOLE_SITE",
    "Retirements",
)

#: The writers in one entry.
RETIRED_MAX: Final = 1024
#: The writers with a confirmation that a reader learns when it begins.
CONFIRMED_MAX: Final = 4096
#: In a mirror, it takes the place of a tag and means all writers.
WHOLE_SITE: Final = b""
#: In the groups of a voucher, it says that the signer is or was a voter. No node can join it.
VOTERS_GROUP: Final = b"voters"


class _RetirementsV3(msgspec.Struct, array_like=True):
    #: in ns since 1970, by tag
    times_ns: Annotated[dict[bytes, Int64], msgspec.Meta(max_length=RETIRED_MAX)]
    #: By the id of each group in which they could run a consumer: the producers of its tasks that write the
    #: route. Other nodes can continue these, so they do not end. A group that writes for tokens is listed,
    #: without producers, if it has no other member on the route.
    continued: Annotated[dict[bytes, list[bytes]], msgspec.Meta(max_length=GROUPS_MAX)] = {}


class Retirements(_RetirementsV3):
    """When writers of a route were retired."""

    #: those of which an operator has confirmed that they have no unsent events
    confirmed: Annotated[list[bytes], msgspec.Meta(max_length=RETIRED_MAX)] = []


RETIREMENTS: Final = Codec("log.retirements", Retirements, since=4, earlier=[EarlierShape(3, _RetirementsV3)])
