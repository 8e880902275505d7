"""The values of `DeclareRoute.delivery` for routes with `latest=True`."""

from typing import Final

__all__ = ("HISTORY_AND_LATEST", "has_snapshots")

#: A route that also has a `retention`. Without one, the value is `latest`.
HISTORY_AND_LATEST: Final = "history_and_latest"


def has_snapshots(delivery: str) -> bool:
    """Return whether a route with this delivery is declared with `latest=True`."""
    return delivery in ("latest", HISTORY_AND_LATEST)
