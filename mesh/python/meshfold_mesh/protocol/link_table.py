"""One table of `[links]` in the rules. docs/reference/links.md explains its keys."""

from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase
from typing import Final

from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.site_names import MIRRORS
from meshfold_mesh.protocol.store import SIZE_BYTES, Retention
from meshfold_security.capability import pattern_covers

__all__ = ("SITE", "LinkTable", "covers_for_site", "for_all_sites", "for_site")

#: The placeholder for the remote site's name in a pattern.
SITE: Final = "{site}"


def for_site(patterns: Iterable[str], site: str) -> tuple[str, ...]:
    """Return the patterns with a site's name substituted. The name `*` stands for any site."""
    return tuple(pattern.replace(SITE, site) for pattern in patterns)


def for_all_sites(patterns: Iterable[str]) -> Iterator[str]:
    """Yield the patterns with a wildcard for each segment that contains the site name."""
    for pattern in patterns:
        yield ".".join("*" if SITE in token else token for token in pattern.split("."))


def covers_for_site(patterns: Iterable[str], site: str, address: str) -> bool:
    """Return whether any pattern matches an address after substituting the site's name."""
    return any(pattern_covers(pattern, address) for pattern in for_site(patterns, site))


class LinkTable(Record, frozen=True, kw_only=True, omit_defaults=True):
    """The rules for the link between this site and a set of other sites. Patterns are those of grants."""

    name: str
    #: the names of those sites, where `*` matches any characters
    sites: tuple[str, ...]
    relay: str = ""
    listen: str = ""
    sends: tuple[str, ...] = ()
    accepts: tuple[str, ...] = (">",)
    #: the calls and write requests that those sites may make here,
    #: and the routes whose lazy payloads they may fetch
    serves: tuple[str, ...] = ()
    payloads: tuple[str, ...] = ()
    #: by name, the fingerprints of the third sites whose routes they may forward
    origins: dict[str, str] = {}
    #: the quota of each site in this site's store
    store_bytes: int | None = None
    #: a longer silence of a site is reported as a problem
    offline_max_s: float = 300.0
    #: the retention of the mirrors, instead of that of their routes
    copy_retention: Retention | None = None
    # `meshfold_mesh.sites.LinkRules` describes the remaining fields.
    priority: tuple[str, ...] = ()
    newest_first: tuple[str, ...] = ()
    metadata_first: tuple[str, ...] = ()
    #: the bytes per period, and the length of the period in seconds
    budget: tuple[int, int] | None = None
    retention_s: float = 30 * 86_400
    retention_bytes: int = SIZE_BYTES
    interval_s: float = 1.0
    blind: bool = False

    def has(self, site: str) -> bool:
        """Whether a site may belong to this link."""
        return any(fnmatchcase(site, name) for name in self.sites)

    @property
    def entering(self) -> tuple[str, ...]:
        """The patterns of all routes that are accepted."""
        return (*self.accepts, *(f"{MIRRORS}.*.*.*.{origin}" for origin in self.origins))
