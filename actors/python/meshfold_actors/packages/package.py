"""The package behind an entry point, as its metadata describes it."""

import functools
import re
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

from meshfold_actors.packages.versions import satisfies
from meshfold_native import VERSION

if TYPE_CHECKING:
    from importlib.metadata import Distribution, EntryPoint

__all__ = ("MESHFOLD", "Package", "package_of")

#: A requirement of Meshfold (PEP 508) that has no condition, or belongs to the extra `meshfold`.
_REQUIREMENT: Final = re.compile(
    r"""meshfold\s*(?:\[.*?\])?[\s(]*([<>=!~][^;)]*)[\s)]*(?:;\s*extra\s*==\s*["']meshfold["'])?""",
    re.IGNORECASE,
)


class Package(NamedTuple):
    """An installed distribution."""

    name: str
    version: str
    #: the versions of Meshfold that it supports, such as `>=0.4,<0.5`. Empty: any
    requires: str = ""

    @property
    def incompatibility(self) -> str | None:
        """Why it does not fit this version of Meshfold, or None if it does."""
        if satisfies(VERSION, self.requires):
            return None
        return f"{self.name} {self.version} requires meshfold{self.requires}, but this is Meshfold {VERSION}"

    def is_among(self, names: Iterable[str]) -> bool:
        """Return whether it has one of these names, which are compared as in PEP 503."""
        return bool(self.name) and _normalized(self.name) in map(_normalized, names)


MESHFOLD: Final = Package("meshfold", VERSION)


def package_of(point: EntryPoint) -> Package:
    """Return the package without importing it. If its metadata is missing, its name is empty."""
    return Package("", "") if point.dist is None else _read(point.dist)


@functools.lru_cache(maxsize=64)
def _read(distribution: Distribution) -> Package:
    try:
        metadata = distribution.metadata
    except OSError, ValueError:
        return Package("", "")
    name, version = (metadata.get_all(field, [""])[0] for field in ("Name", "Version"))
    matches = map(_REQUIREMENT.fullmatch, metadata.get_all("Requires-Dist", ()))
    return Package(name, version, ",".join(match[1].replace(" ", "") for match in matches if match))


def _normalized(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name.strip()).lower()
