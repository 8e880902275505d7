"""Converts jobs that were saved or sent with another version of their schema."""

from typing import Any

from meshfold_core.errors import DecodeError, SchemaMismatch
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_mesh.protocol.queues import JOB_BYTES_MAX
from meshfold_native import with_payload

__all__ = ("conversion_error", "converted")


def conversion_error(description: bytes, route: Route[Any]) -> str:
    """Return why a route cannot read the values of a schema, or an empty string if it can."""
    try:
        route.schema.converter(description)
    except SchemaMismatch as error:
        return error.what
    return ""


def converted(job: Event[Any], description: bytes, route: Route[Any]) -> Event[Any]:
    """Return a job with its payload in the schema of a route.

    :param description: the description of the payload's current schema
    :raises SchemaMismatch: if the route cannot read that schema
    :raises DecodeError: if this value cannot be converted
    """
    schema = route.schema
    if description == schema.description or job.payload is None:
        return job
    payload = schema.converter(description)(job.payload)
    if len(payload) > JOB_BYTES_MAX:
        raise DecodeError(
            f"as a {schema.name} v{schema.version}, the job has more than {JOB_BYTES_MAX} bytes",
            reason="size",
            schema=schema.name,
        )
    return with_payload(job, route, payload)
