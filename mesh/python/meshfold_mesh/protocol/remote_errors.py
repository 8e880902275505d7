"""Serialises a Meshfold error for the requesting node, with its code, fields and fix.

The sender is not trusted, so received values are truncated, and no field can shadow an attribute of the
error.
"""

from collections.abc import Mapping
from itertools import islice
from typing import Any, Final

import msgspec

from meshfold_core import errors
from meshfold_core.errors import FrameRejected, MeshfoldError
from meshfold_core.model.registry import REJECT_REASONS
from meshfold_core.text import encodable
from meshfold_mesh.protocol.call import Record

__all__ = ("ErrorRecord", "bounded_fields")

#: The maximum length of a message or fix, of a field's value, and of a code or field name.
MESSAGE_CHARS_MAX: Final = 4096
VALUE_CHARS_MAX: Final = 1024
NAME_CHARS_MAX: Final = 64
#: The maximum fields of an error, and items of a list field.
ITEMS_MAX: Final = 16

_CLASSES: Final[dict[str, type[MeshfoldError]]] = {
    getattr(errors, name).code: getattr(errors, name) for name in errors.__all__
}
#: The attributes of every error, and the fields with which the local connection reports that a request was
#: not delivered.
_RESERVED: Final = frozenset((*dir(MeshfoldError("")), "no_responders", "login"))


class ErrorRecord(Record, frozen=True, omit_defaults=True):
    """An error in a response.

    Numbers, strings, booleans and None are preserved in fields. Lists arrive as tuples, and anything else as
    a string.
    """

    code: str
    what: str = ""
    fix: str = ""
    retryable: bool = False
    fields: dict[str, Any] = msgspec.field(default_factory=dict)

    @classmethod
    def of(cls, error: MeshfoldError) -> ErrorRecord:
        """Return the record of an error."""
        what = encodable(error.what, MESSAGE_CHARS_MAX)
        fix = encodable(error.fix, MESSAGE_CHARS_MAX)
        return cls(error.code, what, fix, error.retryable, bounded_fields(error.fields))

    def to_error(self) -> MeshfoldError:
        """Rebuild the error with its original class, so that callers can catch it like a local one.

        An error from a newer version gets the base class of its component, and keeps its `code` and
        `retryable`.
        """
        fields = bounded_fields(self.fields)
        if self.code == FrameRejected.code:
            return _rejection(fields)
        kind = _CLASSES.get(self.code) or _CLASSES.get(self.code.partition(".")[0], MeshfoldError)
        error = kind(self.what[:MESSAGE_CHARS_MAX], fix=self.fix[:MESSAGE_CHARS_MAX])
        error.fields = fields
        if kind.code != self.code:
            vars(error).update(code=self.code[:NAME_CHARS_MAX], retryable=self.retryable)
        elif fields.get("pending"):
            vars(error)["retryable"] = False
        return error


def _rejection(fields: dict[str, object]) -> FrameRejected:
    # Rejections are counted by reason, so a peer must not be able to invent new reasons.
    reason = str(fields["reason"]) if fields.get("reason") in REJECT_REASONS else "format"
    error = FrameRejected(reason, str(fields.get("detail", "")))
    error.fields = fields | error.fields
    return error


def bounded_fields(fields: Mapping[str, object]) -> dict[str, object]:
    """Return the fields that an error may have, truncated."""
    names = (name for name in fields if name.isidentifier() and len(name) <= NAME_CHARS_MAX)
    allowed = (name for name in names if not name.startswith("_") and name not in _RESERVED)
    return {name: _value(fields[name]) for name in islice(allowed, ITEMS_MAX)}


def _value(value: object) -> object:
    if isinstance(value, (list, tuple, set, frozenset)):
        return tuple(map(_scalar, islice(value, ITEMS_MAX)))
    return _scalar(value)


def _scalar(value: object) -> object:
    if value is None or isinstance(value, (bool, float)):
        return value
    if isinstance(value, int):
        return int(value) if -(2**63) <= value < 2**64 else None
    if isinstance(value, (list, dict)):
        # The value may be nested too deeply for `str`.
        return None
    return encodable(str(value), VALUE_CHARS_MAX)
