"""Partition keys that are given as another type than text."""

from __future__ import annotations

import datetime
import enum
from uuid import UUID

__all__ = ("plain_key",)


def plain_key(key: object) -> object:
    """Return a `UUID`, a date or a member of an enum as JSON has it,
    so that functions and expressions give the same key.
    """
    if isinstance(key, enum.Enum):
        return key.value
    return str(key) if isinstance(key, UUID) or type(key) is datetime.date else key
