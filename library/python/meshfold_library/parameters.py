"""Parameter types and checks that several template families share.

A parameter of type `Seconds` also accepts a string such as "5s".
"""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from meshfold_actors.actor import Actor
from meshfold_actors.effects import Effects

__all__ = (
    "VALUE_BYTES_MAX",
    "Channel",
    "Count",
    "Finite",
    "Hertz",
    "Pixels",
    "Ratio",
    "Samples",
    "Seconds",
    "Secret",
    "Settings",
    "check_size",
    "effects_of",
)

Channel: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]
Count: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=1 << 20)]
Finite: TypeAlias = Annotated[float, msgspec.Meta(ge=-1e300, le=1e300)]
Hertz: TypeAlias = Annotated[float, msgspec.Meta(ge=1e-6, le=1e12)]
Pixels: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=16_384)]
Samples: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=1 << 22)]
Secret: TypeAlias = dict[Literal["$file", "$env"], str]
Seconds: TypeAlias = Annotated[float, msgspec.Meta(ge=1e-9, lt=1e9)]
Ratio: TypeAlias = Annotated[float, msgspec.Meta(ge=0, le=1)]

#: The size of the largest event.
VALUE_BYTES_MAX: Final = 64 << 20


class Settings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The base of the parameters of a template."""


def check_size(size_bytes: int) -> None:
    """Raise `ValueError` before a result is computed that would not fit into an event."""
    if size_bytes > VALUE_BYTES_MAX:
        raise ValueError(f"the result would have {size_bytes} bytes, more than {VALUE_BYTES_MAX}")


def effects_of(actor: Actor) -> Effects:
    """Return what the network of an actor may do."""
    return actor.effects or Effects()
