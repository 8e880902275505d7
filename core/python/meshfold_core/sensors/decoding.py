"""Decoding of device messages, with a count of the invalid ones."""

from meshfold_core.errors import DecodeError
from meshfold_core.schema import Schema

__all__ = ("JsonEventDecoder",)


class JsonEventDecoder[T]:
    """Decodes JSON messages to values of one type: a dataclass, `msgspec.Struct` or pydantic model.

    :raises SchemaMismatch: if the type has no JSON form
    """

    def __init__(self, of: type[T]) -> None:
        self._schema: Schema[T] = Schema.json(of)
        #: Number of invalid messages.
        self.rejected = 0
        #: The error of the last invalid message.
        self.last_error = ""

    def __call__(self, message: bytes) -> T | None:
        """Return the decoded value. None for an invalid message, which is counted."""
        try:
            return self._schema.decode(message)
        except DecodeError as error:
            self.rejected += 1
            self.last_error = str(error)
            return None
