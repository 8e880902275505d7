"""Converts jobs that were saved or sent with another version of their schema."""

from __future__ import annotations

from typing import Any

from meshfold._native import with_payload
from meshfold.core import Event, Route
from meshfold.core.errors import DecodeError
from meshfold.mesh.protocol.queues import JOB_BYTES_MAX

__all__ = ("converted", "readable")


def readable(route: Route[Any]) -> list[bytes]:
    """Return the ids of the schemas whose values a route can take."""
    return [route.schema.id, *route.schema.upcasters]


def converted(job: Event[Any], schema_id: bytes, route: Route[Any]) -> Event[Any]:
    """Return a job with its payload in the schema of a route.

    :param schema_id: the schema that the payload has now
    :raises SchemaMismatch: if the route does not accept that schema
    :raises DecodeError: if this value cannot be converted
    """
    schema = route.schema
    if schema_id == schema.id or job.payload is None:
        return job
    payload = schema.upcast(schema_id, job.payload)
    if len(payload) > JOB_BYTES_MAX:
        raise DecodeError(
            f"as a {schema.name} v{schema.version}, the job has more than {JOB_BYTES_MAX} bytes",
            reason="size",
            schema=schema.name,
        )
    return with_payload(job, route, payload)
