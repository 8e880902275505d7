"""The key and the device of an event."""

import datetime
import enum
from typing import Any, TypeAlias
from uuid import UUID

from meshfold_native import Event

__all__ = ("FullKey", "is_selected", "key_path", "plain_key")

#: The type of `Event.full_key`: `(device, key)`, or only the key for an event without a device.
FullKey: TypeAlias = str | tuple[str, str | None] | None


def key_path(event: Event[Any]) -> str | None:
    """Return the device and the key joined by `/`, for a system that has a single text for both."""
    device = event.device
    key = event.key
    return key if device is None else device if key is None else f"{device}/{key}"


def is_selected(event: Event[Any], device: str | None, key: str | None) -> bool:
    """Return whether an event has this device and this key. None is no condition."""
    return device in (None, event.device) and key in (None, event.key)


def plain_key(key: object) -> object:
    """Convert a `UUID`, date or enum member to its JSON form.

    This ensures that functions and expressions produce the same key.
    """
    if isinstance(key, enum.Enum):
        return key.value
    return str(key) if isinstance(key, UUID) or type(key) is datetime.date else key
