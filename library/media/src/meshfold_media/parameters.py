"""The parameter types and size limits that the families share."""

from typing import Annotated, Final, TypeAlias

import msgspec

# In Python, `$` also matches before a final newline. JSON Schema, which gets this pattern, has no `\Z`.
Color: TypeAlias = Annotated[str, msgspec.Meta(pattern=r"^#([0-9a-fA-F]{2}){3,4}$(?!\n)")]
Finite: TypeAlias = Annotated[float, msgspec.Meta(ge=-1e9, le=1e9)]
NonNegative: TypeAlias = Annotated[float, msgspec.Meta(ge=0, le=1e9)]
Positive: TypeAlias = Annotated[float, msgspec.Meta(ge=1e-9, le=1e9)]
Ratio: TypeAlias = Annotated[float, msgspec.Meta(ge=0, le=1)]
Pixels: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=4000)]
Offset: TypeAlias = Annotated[int, msgspec.Meta(ge=-16_000, le=16_000)]
#: Meshfold also accepts a string such as "5ms" for a parameter of a type with this name.
Seconds: TypeAlias = Annotated[float, msgspec.Meta(ge=1e-9, le=3600)]
Vector: TypeAlias = tuple[Finite, Finite, Finite]
Extent: TypeAlias = tuple[Positive, Positive, Positive]

#: The size of the largest event.
VALUE_BYTES_MAX: Final = 64 << 20


class Settings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The base class of the parameters of a template."""


def check_size(size_bytes: float) -> None:
    """Raise `ValueError` before a result is computed that would not fit in an event."""
    if size_bytes > VALUE_BYTES_MAX:
        raise ValueError(f"the result would have {size_bytes:.0f} bytes, and the limit is {VALUE_BYTES_MAX}")


def check_time(seconds: float) -> float:
    """Return the time of an animation, or raise `ValueError` if it is out of range."""
    if not 0 <= seconds <= 1e9:
        raise ValueError(f"the time must be from 0 to 1e9 seconds since the animation began, not {seconds}")
    return seconds
