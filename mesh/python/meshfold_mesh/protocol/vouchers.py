"""What the end of a link asks its voters: to write a voucher for the other site, or to open one."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from meshfold_mesh.protocol.call import Call, ChangeRequest, Record

__all__ = (
    "SITE_OPEN",
    "SITE_VOUCH",
    "OpenVoucher",
    "VouchRequest",
    "VouchResponse",
    "VoucherKeys",
)


class VouchRequest(ChangeRequest, frozen=True):
    """The query `site_vouch`. It names a producer of this mesh, or has the voucher of another site."""

    #: the name of the site that the voucher is for
    recipient: bytes
    route: str
    producer: bytes = b""
    key_epochs: Annotated[bytes, msgspec.Meta(min_length=14, max_length=14)] = bytes(14)
    #: the route's fencing token; a new one needs a new voucher
    token: int = 0
    voucher: bytes = b""
    #: of the frames; the voucher describes that schema
    schema_id: bytes = b""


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
    #: entries that were stored after this time must not use it, because its site has revoked the producer
    revoked_ns: int | None = None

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
)
SITE_OPEN: Final = Call(
    "site_open",
    OpenVoucher,
    VoucherKeys,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
)
