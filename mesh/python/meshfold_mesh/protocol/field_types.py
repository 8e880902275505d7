"""The bounded number and string types that reports use.

A member can send false values, so each type has bounds within which no sum or quotient fails.
"""

import re
from typing import Annotated, Final

import msgspec

__all__ = (
    "TEXT_CHARS_MAX",
    "Counts",
    "ElectionName",
    "FormatLevel",
    "Int64",
    "Measure",
    "Name",
    "Text",
    "VersionText",
    "as_version_text",
    "clamp",
)

INT64_MAX: Final = 2**63 - 1
TEXT_CHARS_MAX: Final = 4096

#: An integer. It may be negative, because some values are differences between the counts of two nodes.
Int64 = Annotated[int, msgspec.Meta(ge=-INT64_MAX - 1, le=INT64_MAX)]
#: See `meshfold_core.record_codec`.
FormatLevel = Annotated[int, msgspec.Meta(ge=1, le=255)]
#: A rate or a duration.
Measure = Annotated[float, msgspec.Meta(ge=0, le=1e18)]
#: The name of a node, a route, a task or a reason.
Name = Annotated[str, msgspec.Meta(max_length=1024)]
#: The name of an election, a consumer or a task. The character set is restricted, so that a member cannot
#: inject a sentence into messages.
ElectionName = Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9._/-]{1,128}\Z")]
_VERSION_CHARS: Final = r"A-Za-z0-9_.:+!~/@-"
_VERSION_CHARS_MAX: Final = 96
#: A version or the name of an app. It is a single word, for the same reason.
VersionText = Annotated[str, msgspec.Meta(pattern=rf"\A[{_VERSION_CHARS}]{{0,{_VERSION_CHARS_MAX}}}\Z")]
Text = Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)]
Counts = Annotated[dict[Name, Int64], msgspec.Meta(max_length=256)]


def as_version_text(text: str) -> str:
    """Return the nearest `VersionText`."""
    return re.sub(f"[^{_VERSION_CHARS}]", "_", text[:_VERSION_CHARS_MAX])


def clamp(number: int) -> int:
    """Return the nearest `Int64`.

    Without this, a producer that claims huge counters would make the reports of its readers invalid.
    """
    return max(-INT64_MAX, min(number, INT64_MAX))
