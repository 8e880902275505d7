"""What the end of a link asks its voters: to write a voucher for the other site, or to open one."""

from __future__ import annotations

from typing import Annotated

import msgspec

__all__ = ("Keys", "OpenVoucher", "Vouch", "Vouched")


class Vouch(msgspec.Struct, frozen=True):
    """The query `site_vouch`. It names a producer of this mesh, or has the voucher of another site."""

    recipient: bytes
    route: str
    producer: bytes = b""
    key_epochs: Annotated[bytes, msgspec.Meta(min_length=14, max_length=14)] = bytes(14)
    #: the route's fencing token; a new one needs a new voucher
    token: int = 0
    voucher: bytes = b""


class Vouched(msgspec.Struct):
    """A voucher, or the reason why there will never be one."""

    voucher: bytes = b""
    refused: str = ""


class OpenVoucher(msgspec.Struct, frozen=True):
    """The query `site_open`."""

    mirror: str
    voucher: bytes
    payloads: bool


class Keys(msgspec.Struct):
    """The keys of a voucher by class, or the reason why it is invalid."""

    keys: dict[str, bytes] = {}
    refused: str = ""

    def __repr__(self) -> str:
        return "Keys(REDACTED)"
