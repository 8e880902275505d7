"""The query with which a writer declares a durable route to the voters."""

from typing import Any

from msgspec import structs

from meshfold_consensus import Token
from meshfold_core.logs import get_logger
from meshfold_core.model.address import Address
from meshfold_core.model.route import Route
from meshfold_mesh.base.converters import outline_of, sent_description
from meshfold_mesh.member.consumer_names import CHANGELOGS
from meshfold_mesh.protocol.declarations import LookedUpRoute
from meshfold_mesh.protocol.site_names import is_mirror
from meshfold_mesh.protocol.store import DeclareResponse, DeclareRoute, Retention, WantedRetention

__all__ = ("declaration_of", "warn_of_other_retention")

_log = get_logger("meshfold.mesh")


def warn_of_other_retention(query: DeclareRoute, declared: DeclareResponse) -> None:
    """Log a warning if the voters keep a route for another time than its writer has declared."""
    kept = declared.retention
    differs = kept is not None and structs.astuple(kept) != structs.astuple(query.retention)
    if kept is not None and differs and not (query.route.startswith(CHANGELOGS) or is_mirror(query.route)):
        _log.warning(
            "%s is retained %s, and not %s; `meshfold route retention` changes that",
            Address.parse(query.route).short,
            kept.text,
            query.retention.text,
        )


def declaration_of(
    route: Route[Any], delivery: str, retention: Retention, token: Token | None, *, must_match: bool = False
) -> DeclareRoute:
    """Return the query that declares a route. See `DurableLog.declare`."""
    description = sent_description(route.schema)
    return DeclareRoute(
        route.address,
        delivery,
        WantedRetention(*structs.astuple(retention)),
        description or outline_of(route.schema.descriptor()),
        route.secrecy,
        token="" if token is None else str(token),
        proof=b"" if token is None else token.proof,
        large_schema_id=None if description else route.schema.id,
        must_match=must_match or isinstance(route, LookedUpRoute),
        lazy_bytes=route.lazy_bytes,
    )
