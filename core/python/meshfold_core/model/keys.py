"""Normalization of partition keys that are not strings."""

from __future__ import annotations

import datetime
import enum
from uuid import UUID

__all__ = ("plain_key",)


def plain_key(key: object) -> object:
    """Convert a `UUID`, date or enum member to its JSON form.

    This ensures that functions and expressions produce the same key.
    """
    if isinstance(key, enum.Enum):
        return key.value
    return str(key) if isinstance(key, UUID) or type(key) is datetime.date else key
