"""The schema history of a durable route: which schema may follow, and the descriptions for readers."""

from collections.abc import Callable, Collection
from typing import Any, Final

import msgspec

from meshfold_core.errors import SchemaMismatch
from meshfold_core.model.address import Address
from meshfold_core.schema.changes import StepBudget
from meshfold_core.schema.codec import canonical, identity_of, one_line
from meshfold_core.schema.compatibility import check_successor
from meshfold_core.schema.descriptor import parse_description
from meshfold_core.schema.expanded_size import check_expanded_size
from meshfold_mesh.base.converters import DESCRIPTION_BYTES_MAX, outline_of
from meshfold_mesh.protocol.store import DeclareRoute

__all__ = ("admit_schema", "description_of", "has_room_for")

#: The maximum descriptions per route, and their total size. Beyond that, the oldest that no stored event
#: uses are evicted.
ROUTE_SCHEMAS_MAX: Final = 128
ROUTE_BYTES_MAX: Final = 32 * 1024
#: A larger description is listed by its outline.
LISTED_BYTES_MAX: Final = 4096
KIND_CHARACTERS_MAX: Final = 64


def admit_schema(
    query: DeclareRoute,
    earlier: tuple[bytes, ...],
    steps: StepBudget,
    size: StepBudget,
    is_used: Callable[[bytes], bool],
) -> tuple[tuple[bytes, ...], bytes]:
    """Return `RouteRecord.schemas` and `RouteRecord.outline` with the schema of a producer.

    :param steps: is charged for the comparisons
    :param size: is charged the expanded size of the schema
    :param is_used: returns whether stored events have the schema with an id
    :raises SchemaMismatch: if it is not a descriptor, is too large, is not compatible with an earlier one of
        the same version, or does not fit beside those that are used
    """
    description = query.description
    descriptor = _parse(description)
    check_expanded_size(descriptor, size)
    route = Address.parse(query.route).short
    known = {text: parse_description(text) for text in earlier}
    if query.large_schema_id is not None:
        _check_new_version(route, descriptor, [old["version"] for old in known.values()])
        return earlier, outline_of(descriptor)
    check_successor(route, descriptor, known.values(), steps)
    schema_id = identity_of(descriptor)
    ids = {text: identity_of(old) for text, old in known.items()}
    kept = [*(text for text in known if ids[text] != schema_id), description]
    unused = [text for text in kept[:-1] if not is_used(ids[text])]
    while not has_room_for(kept):
        if not unused:
            raise _no_room(route, descriptor)
        kept.remove(unused.pop(0))
    return tuple(kept), outline_of(descriptor) if len(description) > LISTED_BYTES_MAX else b""


def has_room_for(descriptions: Collection[bytes]) -> bool:
    """Return whether the record of a route can hold these descriptions."""
    return len(descriptions) <= ROUTE_SCHEMAS_MAX and sum(map(len, descriptions)) <= ROUTE_BYTES_MAX


def _no_room(route: str, descriptor: dict[str, Any]) -> SchemaMismatch:
    name = one_line(f"{descriptor['name']} v{descriptor['version']}")
    limit = f"{ROUTE_SCHEMAS_MAX} schemas and {ROUTE_BYTES_MAX} bytes"
    return SchemaMismatch(
        f"{route} has no room for the schema {name}: the voters keep at most {limit} for a route, and stored"
        " events use the earlier ones",
        fix="use another route, wait until the events of an earlier schema have expired, or remove all"
        " events with `meshfold route purge`",
        reason="compat",
        route=route,
        expected=f"at most {limit}",
        found=name,
    )


def _parse(description: bytes) -> dict[str, Any]:
    descriptor = parse_description(description)
    # Other members receive it in responses, so it must contain nothing that JSON cannot represent.
    try:
        is_valid = canonical(msgspec.json.decode(description)) == description
    except ValueError:
        is_valid = False
    if not is_valid or len(descriptor["kind"]) > KIND_CHARACTERS_MAX:
        raise SchemaMismatch(
            "not the description of a schema", expected="Schema.description", found=one_line(description)
        )
    return descriptor


def _check_new_version(route: str, outline: dict[str, Any], versions: list[int]) -> None:
    if outline["version"] in versions:
        name = one_line(f"{outline['name']} v{outline['version']}")
        raise SchemaMismatch(
            f"the description of {name} has more than {DESCRIPTION_BYTES_MAX} bytes,"
            f" so the voters cannot compare it with the earlier schemas of {route}",
            fix=f"make it smaller, or declare it with version={max(versions) + 1} and let its readers"
            " accept the old one",
            reason="compat",
            route=route,
            expected=f"at most {DESCRIPTION_BYTES_MAX} bytes",
            found=name,
        )


def description_of(schema_id: bytes, descriptions: tuple[bytes, ...]) -> bytes:
    """Return the description with an id, or nothing."""
    return next((text for text in descriptions if identity_of(parse_description(text)) == schema_id), b"")
