"""The calls with which the end of a link has its voters issue a voucher or decrypt one."""

from typing import Annotated, Final

import msgspec

from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_mesh.protocol.access import Access, Carries, Derived, OnRoutes, When
from meshfold_mesh.protocol.call import Call, ChangeRequest, Record
from meshfold_mesh.protocol.cut_off import CutOff
from meshfold_mesh.protocol.producer_groups import GROUPS_MAX

__all__ = (
    "SITE_OPEN",
    "SITE_VOUCH",
    "OpenVoucher",
    "VouchRequest",
    "VouchResponse",
    "VoucherKeys",
)


class VouchRequest(ChangeRequest, frozen=True):
    """The query `site_vouch`. It names a producer of this mesh, or contains a remote site's voucher."""

    #: the name of the site that the voucher is for
    recipient: bytes
    route: str
    producer: bytes = b""
    key_epochs: Annotated[bytes, msgspec.Meta(min_length=14, max_length=14)] = bytes(14)
    #: the route's fencing token; a new one needs a new voucher
    token: int = 0
    voucher: bytes = b""
    #: the schema id of the frames, which the voucher will describe
    schema_id: bytes = b""
    #: the number of the voter list; a new one needs a new voucher, because its signer may have been removed
    voters: int = 0
    #: the producer's groups, each with whether it belonged to that when it stored the frames
    groups: Annotated[tuple[tuple[bytes, bool], ...], msgspec.Meta(max_length=GROUPS_MAX)] = ()


class VouchResponse(Record, frozen=True):
    """A voucher, or the reason why there will never be one."""

    voucher: bytes = b""
    refused: str = ""


class OpenVoucher(Record, frozen=True):
    """The query `site_open`."""

    mirror: str
    voucher: bytes
    payloads: bool


class VoucherKeys(Record, frozen=True):
    """The keys of a voucher by class, or the reason why it is invalid."""

    keys: dict[str, bytes] = msgspec.field(default_factory=dict[str, bytes])
    refused: str = ""
    #: the entries that must not use the voucher, because its site has revoked the producer
    cut_off: CutOff | None = None
    #: `offline_max` of the link that carries the mirror
    offline_max_ns: int = 0

    def __repr__(self) -> str:
        return "Keys(REDACTED)"


SITE_VOUCH: Final = Call(
    "site_vouch",
    VouchRequest,
    VouchResponse,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(
        Carries(Derived("`route`", lambda vouch: [Address.parse(vouch.route).text])),
        scope="Only for a site to which the rules send the route",
    ),
)
SITE_OPEN: Final = Call(
    "site_open",
    OpenVoucher,
    VoucherKeys,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(
        OnRoutes(Action.META_READ, "mirror"),
        When("payloads", OnRoutes(Action.PAYLOAD_OPEN, "mirror")),
        scope="A link node is denied",
    ),
)
