"""The declaration of a route at format level 3, in which any route could have lazy payloads."""

from __future__ import annotations

from typing import Any, Final, Literal

import msgspec

from meshfold_core.model.route import LAZY_BYTES_MAX
from meshfold_core.schema.descriptor import parse_description
from meshfold_mesh.protocol.store import Retention

__all__ = ("RouteOfLevel3",)

#: The kinds of schemas whose values are smaller than the reference to a lazy payload.
_SCALARS: Final = ("float", "int", "bool")


class RouteOfLevel3(msgspec.Struct, frozen=True):
    """See `RouteRecord`."""

    delivery: str
    retention: Retention
    secrecy: Literal["sealed", "group", "none"]
    secret: bytes
    founder: str
    payer: str
    election: str = ""
    token: int = 0
    schemas: tuple[bytes, ...] = ()
    outline: bytes = b""
    pinned: bool = False
    large_schema_id: bytes = b""
    author: str = ""
    has_one_writer: bool = False
    home_retention: Retention | None = None

    def upgraded_fields(self) -> tuple[Any, ...]:
        """Return the fields of the `RouteRecord`.

        The voters do not decrypt events, so they declare lazy payloads on each route that may have some.
        The next declaration of a writer that may change the record replaces that.
        """
        kind = parse_description(self.outline or self.schemas[-1])["kind"]
        return *msgspec.structs.astuple(self), None if kind in _SCALARS else LAZY_BYTES_MAX
