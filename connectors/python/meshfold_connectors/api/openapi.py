"""Generates the OpenAPI 3.1 document from the table of operations. msgspec generates the schemas."""

import inspect
import re
from typing import Any, Final

import msgspec
from starlette.responses import Response

from meshfold_connectors.api.event_stream import EventStreamResponse
from meshfold_connectors.api.messages import EventBatch, Problem
from meshfold_connectors.api.operations.read import TABLE_TYPES
from meshfold_connectors.api.operations.table import OPERATIONS, Operation
from meshfold_connectors.api.problems import MEDIA_TYPE
from meshfold_native import VERSION

__all__ = ("openapi_document",)

_REFERENCE: Final = "#/components/schemas/{name}"
_PATH_PARAMETERS: Final = {
    "owner": "The first part of `OWNER/FAMILY/STREAM`.",
    "family": "The second part.",
    "stream": "The third part. Append `@SITE` to read a route of another site.",
    "consumer": "The name of the consumer, which is unique in the mesh.",
    "id": "The id of an event.",
}


def openapi_document() -> dict[str, Any]:
    """Return the document. It is the same for all meshes."""
    types = [Problem, EventBatch, *(operation.input for operation in OPERATIONS if operation.method != "GET")]
    types += (
        kind for operation in OPERATIONS for kind in operation.results if issubclass(kind, msgspec.Struct)
    )
    paths: dict[str, dict[str, Any]] = {}
    for operation in OPERATIONS:
        paths.setdefault(operation.path, {})[operation.method.lower()] = _describe(operation)
    return {
        "openapi": "3.1.0",
        "info": {"title": "Meshfold HTTP API", "version": VERSION},
        "security": [{"bearer": []}],
        "paths": paths,
        "components": {
            "schemas": _typed_enums(msgspec.json.schema_components(types, ref_template=_REFERENCE)[1]),
            "securitySchemes": {"bearer": {"type": "http", "scheme": "bearer"}},
        },
    }


def _typed_enums(schemas: dict[str, Any]) -> dict[str, Any]:
    """Give each enumeration a type, without which generators make it untyped."""
    for schema in schemas.values():
        for field in schema["properties"].values():
            if "enum" in field:
                field["type"] = "string"
    return schemas


def _describe(operation: Operation) -> dict[str, Any]:
    summary, _, description = (inspect.getdoc(operation.function) or "").partition("\n\n")
    problem = {
        "description": "An error.",
        "headers": {"Retry-After": _text("With 429 and 503, the seconds to wait.")},
        "content": _content(Problem, MEDIA_TYPE),
    }
    described: dict[str, Any] = {
        "operationId": operation.function.__name__,
        "summary": summary,
        "description": description,
        "parameters": _parameters(operation),
        "responses": {"200": _success(operation), "default": problem},
    }
    if operation.method != "GET":
        described["requestBody"] = {"required": True, "content": _content(operation.input)}
    return described


def _text(description: str) -> dict[str, Any]:
    return {"description": description, "schema": {"type": "string"}}


def _content(kind: type, media_type: str = "application/json") -> dict[str, Any]:
    return {media_type: {"schema": {"$ref": _REFERENCE.format(name=kind.__name__)}}}


def _parameters(operation: Operation) -> list[dict[str, Any]]:
    parameters: list[dict[str, Any]] = [
        {"name": name, "in": "path", "required": True, **_text(_PATH_PARAMETERS[name])}
        for name in re.findall(r"\{(\w+)\}", operation.path)
    ]
    if operation.method == "GET":
        (query,) = _typed_enums(msgspec.json.schema_components([operation.input])[1]).values()
        parameters += (
            {"name": name, "in": "query", "schema": schema} for name, schema in query["properties"].items()
        )
    elif operation.method == "POST" and "{consumer}" not in operation.path:
        parameters.append(
            {"name": "traceparent", "in": "header", **_text("A W3C trace context to continue.")}
        )
    if EventStreamResponse in operation.results:
        parameters.append({"name": "Last-Event-ID", "in": "header", **_text("The id of the last message.")})
    return parameters


def _success(operation: Operation) -> dict[str, Any]:
    if EventStreamResponse in operation.results:
        return {"description": "An endless stream.", "content": {"text/event-stream": {}}}
    success: dict[str, Any] = {"description": "Success.", "content": _content(operation.results[0])}
    if Response in operation.results:
        success["content"] |= {media_type: {} for media_type in TABLE_TYPES.values()}
        success["headers"] = {
            "Meshfold-Cursor": _text("With CSV and Arrow, the cursor of the next page."),
            "Meshfold-Gaps": _text("With CSV and Arrow, the number of gaps."),
        }
    return success
