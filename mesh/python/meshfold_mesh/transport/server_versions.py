"""The versions of nats-server that Meshfold accepts."""

from typing import Final

__all__ = ("SUPPORTED_VERSIONS", "too_old")

#: When one subject of a consumer is purged, older servers let it skip messages of its other subjects.
SERVER_MIN: Final = (2, 15)
SUPPORTED_VERSIONS: Final = f"{SERVER_MIN[0]}.{SERVER_MIN[1]} or newer"


def too_old(version: str) -> bool:
    """Return whether a server of this version is rejected."""
    return tuple(int(part) if part.isdecimal() else 0 for part in version.split(".")[:2]) < SERVER_MIN
