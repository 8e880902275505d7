"""Calls that list, rotate and shred key epochs, and fetch the keys of earlier ones."""

from typing import Annotated, Final, Literal

from msgspec import Meta

from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.record_codec import EarlierShape
from meshfold_mesh.protocol.access import Access, Administers, Derived, Either, OnRoutes, Owns, When
from meshfold_mesh.protocol.call import Call, ChangeRequest, Empty, Record
from meshfold_mesh.protocol.policy import KEY_CHANGE_S, SignedChange
from meshfold_security.capability import check_pattern
from meshfold_security.key_tree import path_of

__all__ = (
    "EARLIER_KEY",
    "KEY_LIST",
    "KEY_ROTATE",
    "KEY_SHRED",
    "EarlierKey",
    "EpochList",
    "EpochRow",
    "FetchEarlierKey",
    "RotateKey",
    "Rotation",
    "ShredKey",
    "Shredding",
    "rotated_path",
)


class EpochRow(Record, frozen=True):
    """An epoch of one node of the key tree."""

    #: an address, or a prefix that ends in `>`
    node: str
    epoch: int
    #: the epochs of the tree nodes from the root down to this one
    epochs: list[int]
    since_ms: int
    policy_epoch: int
    shreddable: bool
    shredded: bool


class EpochList(Record, frozen=True):
    """The nodes of the key tree that were ever rotated, with the former epochs of shreddable routes."""

    epochs: list[EpochRow]
    policy_epoch: int
    suite: int
    #: when the root of the key tree is due for rotation, as Unix time in milliseconds
    next_rotation_ms: int


class RotateKey(ChangeRequest, frozen=True):
    """Names an address, or a prefix that ends in `>`."""

    route: str


class Rotation(Record, frozen=True):
    """A new epoch."""

    node: str
    epoch: int
    since_ms: int
    #: the number of key packets that were sent for it
    packets: int


class ShredKey(ChangeRequest, frozen=True):
    """Names an epoch of a shreddable route."""

    route: str
    epoch: int


class Shredding(Record, frozen=True):
    """A shredded epoch, with the grantees that have confirmed its erasure and those that have not."""

    route: str
    epoch: int
    confirmed: list[str]
    unconfirmed: list[str]


class FetchEarlierKey(Record, frozen=True):
    """Names the address of a route, and the key epochs of one of its frames."""

    route: str
    epochs: Annotated[tuple[Annotated[int, Meta(ge=0, le=65_535)], ...], Meta(min_length=7, max_length=7)]
    #: whether the payload key is needed in addition to the metadata key
    payloads: bool


class EarlierKey(Record, frozen=True):
    """The keys of a route for a past epoch, or the reason why there are none.

    `before_permission`: the epoch ended before the sender received its permission. `gone`: the key was
    shredded, or the voters never had it. `not_ended`: the key, if it exists, is delivered in a key packet.
    `unknown`: the epoch is later than all that were announced, so no frame can have been encrypted in it.
    """

    result: Literal["given", "before_permission", "gone", "not_ended", "unknown"]
    #: by class
    keys: dict[str, Annotated[bytes, Meta(min_length=32, max_length=32)]] = {}
    #: whether the epoch precedes the sender's permission, so that it may read only the latest values
    is_for_values: bool = False


class _EarlierKeyOfLevel4(Record, frozen=True):
    result: Literal["given", "before_permission", "gone", "not_ended", "unknown"]
    keys: dict[str, Annotated[bytes, Meta(min_length=32, max_length=32)]] = {}


def rotated_path(request: RotateKey) -> tuple[str, ...]:
    """Return the node of the key tree that a request rotates.

    :raises WiringError: if it names neither a route nor a prefix
    """
    if request.route.endswith(">"):
        check_pattern(request.route)
        return path_of(request.route)
    return Address.parse(request.route).tokens


def _rotated_patterns(request: RotateKey) -> list[str]:
    path = rotated_path(request)
    return [".".join((*path, ">") if request.route.endswith(">") else path)]


EARLIER_KEY: Final = Call(
    "earlier_key",
    FetchEarlierKey,
    EarlierKey,
    answered_by="leader",
    timeout_s=3.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(
        Either(Owns("route"), OnRoutes(Action.META_READ, "route")),
        When("payloads", Either(Owns("route"), OnRoutes(Action.PAYLOAD_OPEN, "route"))),
        scope="Only keys from the time of the sender's permission",
    ),
    response_since=5,
    earlier_responses=[EarlierShape(3, _EarlierKeyOfLevel4)],
)
KEY_LIST: Final = Call(
    "key_ls",
    Empty,
    EpochList,
    answered_by="leader",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(Administers("list key epochs")),
)
#: A retry only starts one more epoch, which is harmless.
KEY_ROTATE: Final = Call(
    "key_rotate",
    RotateKey,
    SignedChange[Rotation],
    answered_by="leader",
    timeout_s=KEY_CHANGE_S,
    repeatable=True,
    changes_mesh=True,
    access=Access(Administers("rotate keys", Derived("`route`", _rotated_patterns))),
)
#: The voter waits for a confirmation from every running grantee.
KEY_SHRED: Final = Call(
    "key_shred",
    ShredKey,
    SignedChange[Shredding],
    answered_by="leader",
    timeout_s=60.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(Administers("shred keys", "route")),
)
