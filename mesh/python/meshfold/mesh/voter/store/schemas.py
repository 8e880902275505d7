"""The schemas that a durable route has had: which one may follow, and their descriptions for readers."""

from __future__ import annotations

from typing import Any, Final

from meshfold.core import Address
from meshfold.core.schema.codec import canonical, identity_of
from meshfold.core.schema.contract import check_successor
from meshfold.core.schema.descriptor import parse_description
from meshfold.mesh.base.converters import DESCRIPTION_BYTES_MAX

__all__ = ("admit_schema", "description_of")

#: Bytes of the descriptions of one route. Beyond it the oldest are forgotten, and readers have to accept those.
ROUTE_BYTES_MAX: Final = 32 * 1024


def admit_schema(address: str, descriptor: dict[str, Any], earlier: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Return the descriptions of a route with that of a producer.

    :raises SchemaMismatch: if it is no descriptor, or is not compatible with an earlier one of the same version
    """
    description = canonical(descriptor)
    if description in earlier:
        return earlier
    parse_description(description)
    if description_of(identity_of(descriptor), earlier):
        return earlier
    check_successor(Address.parse(address).short, descriptor, map(parse_description, earlier))
    kept = (*earlier, description) if len(description) <= DESCRIPTION_BYTES_MAX else earlier
    while sum(map(len, kept)) > ROUTE_BYTES_MAX:
        kept = kept[1:]
    return kept


def description_of(schema_id: bytes, descriptions: tuple[bytes, ...]) -> bytes:
    """Return the description with an id, or nothing."""
    return next((text for text in descriptions if identity_of(parse_description(text)) == schema_id), b"")
