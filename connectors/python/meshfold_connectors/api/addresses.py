"""Converts the name of a route, a call or a setpoint to its address."""

import dataclasses
from typing import Literal

from meshfold_core.errors import WiringError
from meshfold_core.model.address import Address

__all__ = ("Kind", "address_of")

Kind = Literal["route", "call", "write"]


def address_of(text: str, kind: Kind) -> Address:
    """Return the address for `OWNER/FAMILY/STREAM`. Raises `WiringError` if it is invalid."""
    address = Address.parse(text)
    if address.placeholders or (kind != "route" and address.site is not None):
        fix = "name a single route, or a call or a setpoint of this site"
        raise WiringError(f"{text} is not supported here", fix=fix, item=text)
    if kind == "call":
        return dataclasses.replace(address, plane="query", variant="query_request")
    return dataclasses.replace(address, plane="write", variant="request") if kind == "write" else address
