"""Queries by name, for interactive use: `meshfold node query`, and `NodeAdmin.query` in a notebook."""

from collections.abc import Mapping
from typing import Any

import msgspec

from meshfold_core.errors import WiringError
from meshfold_core.query.commands import Audit, Catalog, Latest, Trace, command_of
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.protocol.node_queries import (
    AUDIT,
    GRAPH,
    LATEST,
    AuditQuery,
    GraphQueryRequest,
    LatestQuery,
)
from meshfold_mesh.protocol.report import REPORT, ReportQuery
from meshfold_mesh.protocol.route_rows import ROWS, RowsQuery
from meshfold_mesh.protocol.traces import TRACE, TraceQuery

__all__ = ("named_query",)

#: The fields of `GraphQueryRequest` that do not belong to its command.
_OPTIONS = ("limit", "after", "deadline_ms", "task")


def named_query(name: str, fields: Mapping[str, str | int | None]) -> tuple[Call[Any, Any], object]:
    """Return the call and the request for `status`, or for a command of `meshfold.core.query`.

    Four of these commands map to mesh calls that return more information than a graph has.

    :param fields: the command's fields, plus `limit`, `after`, `deadline_ms` and `task`
    :raises WiringError: for an unknown name or field, or a missing one
    """
    if name == REPORT.name and not fields:
        return REPORT, ReportQuery()
    own = {key: value for key, value in fields.items() if key not in _OPTIONS}
    options = {key: value for key, value in fields.items() if key in _OPTIONS}
    command = command_of(name, own)
    try:
        asked = msgspec.convert({"command": name, "fields": own, **options}, GraphQueryRequest)
    except msgspec.ValidationError as error:
        raise WiringError(f"query {name}: {error}", item="query") from None
    match command:
        case Catalog():
            return ROWS, RowsQuery(("routes",), after=asked.after)
        case Latest():
            return LATEST, LatestQuery(command.route)
        case Trace():
            return TRACE, TraceQuery(event=command.event)
        case Audit():
            return AUDIT, AuditQuery()
        case _:
            return GRAPH, asked
