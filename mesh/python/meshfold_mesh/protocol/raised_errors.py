"""Serialises an arbitrary exception of a served function for its caller.

The caller does not trust the server. It therefore imports nothing and calls no `__init__`: it only uses
exception classes that are already loaded, and gives them bounded numbers and strings.
"""

import contextlib
from typing import Annotated, Any, Final

import msgspec

from meshfold_core.errors import CallFailed, MeshfoldError
from meshfold_core.text import encodable
from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.remote_errors import (
    ITEMS_MAX,
    MESSAGE_CHARS_MAX,
    ErrorRecord,
    bounded_fields,
)

__all__ = ("RaisedError",)

CLASS_NAME_CHARS_MAX: Final = 256
#: These would terminate a loop in the caller, or need more than numbers and strings.
_NEVER: Final = (StopIteration, StopAsyncIteration, BaseExceptionGroup)
_PLAIN: Final = (str, int, float, bool, type(None))


class RaisedError(Record, frozen=True, omit_defaults=True):
    """An exception, with its message and those arguments and attributes that are numbers or strings."""

    #: its class and its base classes below `Exception`, as `MODULE.NAME`
    classes: Annotated[list[str], msgspec.Meta(max_length=ITEMS_MAX)]
    text: str
    args: Annotated[list[str | int | float | bool | None], msgspec.Meta(max_length=ITEMS_MAX)] = []
    attributes: dict[str, Any] = msgspec.field(default_factory=dict)
    #: set only for a Meshfold error
    record: ErrorRecord | None = None

    @classmethod
    def of(cls, error: BaseException) -> RaisedError:
        """Return the record of an exception."""
        kinds = [
            kind for kind in type(error).__mro__ if issubclass(kind, Exception) and kind is not Exception
        ]
        classes = [_name_of(kind) for kind in kinds[:ITEMS_MAX]]
        text = encodable(_text_of(error) or "", MESSAGE_CHARS_MAX)
        if isinstance(error, MeshfoldError):
            return cls(classes, text, record=ErrorRecord.of(error))
        args = bounded_fields({f"arg{place}": arg for place, arg in enumerate(error.args) if _is_plain(arg)})
        attributes = bounded_fields({name: value for name, value in vars(error).items() if _is_plain(value)})
        return cls(classes, text, list[Any](args.values()), attributes)

    def to_error(self, node: str) -> Exception:
        """Rebuild the exception with the most specific of its classes that is loaded, or as `CallFailed`.

        :param node: the name of the server
        """
        text = self.text[:MESSAGE_CHARS_MAX]
        for kind in _loaded_classes(self.classes):
            error = self._as(kind, text)
            if error is not None:
                return error
        name = self.classes[0][:CLASS_NAME_CHARS_MAX].rpartition(".")[2] if self.classes else "Exception"
        return CallFailed(f"{name}: {text}", kind=name, node=node)

    def _as(self, kind: type[Exception], text: str) -> Exception | None:
        """Return an instance of `kind` with the message `text`, or None if that is not possible."""
        if issubclass(kind, MeshfoldError):
            return self._as_ours(kind)
        attributes = {
            name: value for name, value in bounded_fields(self.attributes).items() if not hasattr(kind, name)
        }
        for args in (self.args, [text]):
            with contextlib.suppress(Exception):
                error = kind.__new__(kind, *args)
                error.args = tuple(args)
                vars(error).update(attributes)
                if isinstance(error, kind) and _text_of(error) == text:
                    return error
        return None

    def _as_ours(self, kind: type[MeshfoldError]) -> MeshfoldError | None:
        error = None if self.record is None else self.record.to_error()
        if error is not None and issubclass(kind, type(error)) and kind.code == error.code:
            # The application has defined its own subclass.
            with contextlib.suppress(TypeError):
                error.__class__ = kind
        return error


def _is_plain(value: object) -> bool:
    return type(value) in _PLAIN


def _name_of(kind: type) -> str:
    return encodable(f"{kind.__module__}.{kind.__qualname__}", CLASS_NAME_CHARS_MAX)


def _text_of(error: BaseException) -> str | None:
    try:
        return str(error)
    except Exception:  # noqa: BLE001 - it is the application's class
        return None


def _loaded_classes(names: list[str]) -> list[type[Exception]]:
    """Return the loaded classes with these names, in the same order.

    Each class is searched among the subclasses of the classes that follow it.
    """
    loaded: list[type[Exception]] = [Exception]
    for name in reversed(names):
        subclasses = (kind for base in loaded for kind in reversed(base.__subclasses__()))
        match = next((kind for kind in subclasses if _name_of(kind) == name), None)
        if match is not None and not issubclass(match, _NEVER):
            loaded.insert(0, match)
    return loaded[:-1]
