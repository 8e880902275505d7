"""How an error travels from the node that raised it to the node that asked:
with its code, its fields and its fix.

The sender may lie, so what arrives is truncated,
and no field can take the place of an attribute of the error.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import Any, Final

import msgspec

from meshfold_core import errors
from meshfold_core.errors import FrameRejected, MeshfoldError
from meshfold_core.model.registry import REJECT_REASONS
from meshfold_mesh.protocol.call import Record

__all__ = ("ErrorRecord", "bounded_fields", "bounded_text")

#: The most characters in a message or a fix, in the value of a field, and in a code or the name of a field.
MESSAGE_CHARS_MAX: Final = 4096
VALUE_CHARS_MAX: Final = 1024
NAME_CHARS_MAX: Final = 64
#: Fields of an error, and items of a field that is a list.
ITEMS_MAX: Final = 16

_CLASSES: Final[dict[str, type[MeshfoldError]]] = {
    getattr(errors, name).code: getattr(errors, name) for name in errors.__all__
}
#: Attributes of every error, and fields by which a node's own connection says that a request was
#: not delivered.
_RESERVED: Final = frozenset((*dir(MeshfoldError("")), "no_responders", "login"))


class ErrorRecord(Record, frozen=True, omit_defaults=True):
    """An error in an answer.

    Fields keep numbers, texts, truth values and None. Lists arrive as tuples, anything else as text.
    """

    code: str
    what: str = ""
    fix: str = ""
    retryable: bool = False
    fields: dict[str, Any] = msgspec.field(default_factory=dict)

    @classmethod
    def of(cls, error: MeshfoldError) -> ErrorRecord:
        """Return the record of an error."""
        what = bounded_text(error.what, MESSAGE_CHARS_MAX)
        fix = bounded_text(error.fix, MESSAGE_CHARS_MAX)
        return cls(error.code, what, fix, error.retryable, bounded_fields(error.fields))

    def to_error(self) -> MeshfoldError:
        """Return the error as its own class, so that callers catch it like a local one.

        An error of a newer version is of the base class of its component,
        and keeps its `code` and `retryable`.
        """
        fields = bounded_fields(self.fields)
        if self.code == FrameRejected.code:
            return _rejection(fields)
        kind = _CLASSES.get(self.code) or _CLASSES.get(self.code.partition(".")[0], MeshfoldError)
        error = kind(self.what[:MESSAGE_CHARS_MAX], fix=self.fix[:MESSAGE_CHARS_MAX])
        error.fields = fields
        if kind.code != self.code:
            vars(error).update(code=self.code[:NAME_CHARS_MAX], retryable=self.retryable)
        return error


def _rejection(fields: dict[str, object]) -> FrameRejected:
    # Rejections are counted by their reason, so a peer must not make up new ones.
    reason = str(fields["reason"]) if fields.get("reason") in REJECT_REASONS else "format"
    error = FrameRejected(reason, str(fields.get("detail", "")))
    error.fields = fields | error.fields
    return error


def bounded_fields(fields: Mapping[str, object]) -> dict[str, object]:
    """Return those fields that an error may have, truncated."""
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
        return int(value) if value.bit_length() <= 64 else None
    if isinstance(value, (list, dict)):
        # It may be nested deeper than `str` can follow.
        return None
    return bounded_text(str(value), VALUE_CHARS_MAX)


def bounded_text(text: str, chars_max: int) -> str:
    """Truncate a string, and replace what UTF-8 cannot encode, as in the name of a file."""
    return text[:chars_max].encode(errors="replace").decode()
