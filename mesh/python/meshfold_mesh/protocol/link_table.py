"""`LinkTable`: one table of `[links]` in the rules. docs/reference/links.md explains its keys."""

from __future__ import annotations

from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Final

from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.site_names import MIRRORS, SPANS
from meshfold_mesh.protocol.store import SIZE_BYTES
from meshfold_security.capability import pattern_covers

__all__ = ("SITE", "LinkTable", "covers_for_site", "for_site")

#: Stands in a pattern for the name of the other site.
SITE: Final = "{site}"


def for_site(patterns: Iterable[str], site: str) -> tuple[str, ...]:
    """Return patterns as they hold for one site, or with `*` for any."""
    return tuple(pattern.replace(SITE, site) for pattern in patterns)


def covers_for_site(patterns: Iterable[str], site: str, address: str) -> bool:
    """Return whether one of the patterns matches an address, as it holds for a site."""
    return any(pattern_covers(pattern, address) for pattern in for_site(patterns, site))


class LinkTable(Record, frozen=True, kw_only=True, omit_defaults=True):
    """What holds between this site and some others. Patterns are those of grants."""

    name: str
    #: the names of those sites, in which `*` stands for any characters
    sites: tuple[str, ...]
    relay: str = ""
    listen: str = ""
    sends: tuple[str, ...] = ()
    accepts: tuple[str, ...] = (">",)
    #: the calls and write requests that those sites may make here,
    #: and the routes whose lazy payloads they may fetch
    serves: tuple[str, ...] = ()
    payloads: tuple[str, ...] = ()
    spans: bool = False
    #: by name, the fingerprints of the third sites whose routes they may forward
    origins: dict[str, str] = {}
    #: the quota of each site in this site's store
    store_bytes: int | None = None
    #: a site that is silent for longer is a problem
    offline_max_s: float = 300.0
    # The rest is described by `meshfold_mesh.sites.LinkRules`.
    priority: tuple[str, ...] = ()
    newest_first: tuple[str, ...] = ()
    metadata_first: tuple[str, ...] = ()
    #: bytes, and the seconds of their period
    budget: tuple[int, int] | None = None
    retention_s: float = 30 * 86_400
    retention_bytes: int = SIZE_BYTES
    interval_s: float = 1.0
    blind: bool = False

    def has(self, site: str) -> bool:
        """Whether a site may belong to this link."""
        return any(fnmatchcase(site, name) for name in self.sites)

    @property
    def leaving(self) -> tuple[str, ...]:
        """The patterns of all routes that are sent."""
        return (*self.sends, SPANS.text) if self.spans else self.sends

    @property
    def entering(self) -> tuple[str, ...]:
        """The patterns of all routes that are accepted."""
        return (*self.accepts, *(f"{MIRRORS}.*.*.*.{origin}" for origin in self.origins))
