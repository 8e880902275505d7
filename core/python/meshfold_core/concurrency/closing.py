"""A mixin that turns any object with a `close` method into a context manager."""

from abc import ABC, abstractmethod
from typing import Self

__all__ = ("Closing",)


class Closing(ABC):
    """A context manager, sync and async, that calls `close` at the end."""

    __slots__ = ()

    @abstractmethod
    def close(self) -> None:
        """Release the object's resources. Idempotent."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        self.close()
