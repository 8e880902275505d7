"""Records the schemas with which a node has shared its live routes, in its file `schemas`.

Sharing a live route involves no voter, so the node itself rejects a schema change that would break readers.
For durable routes, the voters perform this check.
"""

import threading
from pathlib import Path
from typing import Any, Final

import msgspec

from meshfold_core.errors import SchemaMismatch
from meshfold_core.model.route import Route
from meshfold_core.record_codec import Codec
from meshfold_core.schema.compatibility import check_successor
from meshfold_core.schema.descriptor import parse_description
from meshfold_mesh.base.files import write_private
from meshfold_mesh.member.enrolment.restart_state import RestartState

__all__ = ("SharedSchemas",)

FILE: Final = "schemas"
#: Maximum number of routes, and of schemas per route. The oldest are evicted.
ROUTES_MAX: Final = 32_768
SCHEMAS_EACH_MAX: Final = 16


class _Saved(msgspec.Struct):
    #: the ids of each route's schemas, by its address
    routes: dict[str, tuple[bytes, ...]] = {}
    descriptions: dict[bytes, bytes] = {}


_SCHEMAS: Final = Codec("node.shared_schemas", _Saved)


def _read(path: Path) -> _Saved:
    """Load the file. If it is missing or corrupt, return no schemas; readers still report a mismatch."""
    try:
        return _SCHEMAS.decode(path.read_bytes())
    except OSError, ValueError, msgspec.MsgspecError:
        return _Saved()


class SharedSchemas:
    """The schema history of the shared live routes. Thread-safe."""

    def __init__(self, files: RestartState) -> None:
        self._files = files
        self._path = files.folder / FILE
        self._lock = threading.Lock()
        self._saved: _Saved | None = None

    def admit(self, route: Route[Any]) -> None:
        """Check and record the schema of a route that is about to be shared.

        A node without state on disk records nothing.

        :raises SchemaMismatch: if the schema is incompatible with an earlier one of the same version
        """
        writer = self._files.writer
        schema = route.schema
        if writer is None:
            return
        with self._lock:
            saved = self._saved = self._saved or _read(self._path)
            earlier = saved.routes.get(route.address, ())
            if schema.id in earlier:
                return
            if earlier:
                self._check(route, [saved.descriptions.get(schema_id, b"") for schema_id in earlier])
            elif len(saved.routes) >= ROUTES_MAX:
                del saved.routes[next(iter(saved.routes))]
            saved.routes[route.address] = (*earlier, schema.id)[-SCHEMAS_EACH_MAX:]
            saved.descriptions[schema.id] = schema.description
        writer.run(self._path, self._write)

    def _check(self, route: Route[Any], earlier: list[bytes]) -> None:
        try:
            check_successor(route.text, route.schema.descriptor(), map(parse_description, earlier))
        except SchemaMismatch as error:
            fix = f"{error.fix}; if no reader has the old one, stop the node and remove {self._path}"
            raise SchemaMismatch(error.what, fix=fix, **error.fields) from None

    def _write(self) -> None:
        with self._lock:
            assert self._saved is not None
            saved = self._saved
            used = {schema_id for earlier in saved.routes.values() for schema_id in earlier}
            saved.descriptions = {key: text for key, text in saved.descriptions.items() if key in used}
            data = _SCHEMAS.encode(saved)
        write_private(self._path, data)
