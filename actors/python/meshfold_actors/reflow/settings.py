"""The settings of one process while they are translated."""

from collections.abc import Mapping
from typing import Any

from meshfold_actors.files.syntax import convert
from meshfold_core.errors import WiringError

__all__ = ("Settings", "choose", "no_equivalent")


class Settings:
    """Remembers which settings were read, so that the others can be reported."""

    def __init__(self, metadata: Mapping[str, Any]) -> None:
        self._metadata = metadata
        self.unread = dict(metadata)

    def get(self, names: str, kind: Any = Any, default: Any = None) -> Any:
        """Return a setting.

        :param names: its names, separated by spaces. The first one that is set counts
        :raises WiringError: if it has another type
        """
        for name in names.split():
            if self._metadata.get(name) is not None:
                self.unread.pop(name, None)
                return convert(self._metadata[name], kind, name)
        return default

    def seconds(self, name: str, default_ms: float) -> float:
        """Return a setting in milliseconds as seconds."""
        return float(self.get(name, float, default_ms)) / 1000


def no_equivalent(what: str) -> WiringError:
    """Return the error for something that cannot be imported."""
    return WiringError(f"{what:.300} has no equivalent", item=what)


def choose[T](what: str, name: str, known: Mapping[str, T]) -> T:
    """Return the translation of a name.

    :raises WiringError: if there is none
    """
    if name not in known:
        raise no_equivalent(f"the {what} {name!r}")
    return known[name]
