"""The reference that stands in for a lazy payload: `lazy:INCARNATION:ROUTE TAG:NUMBER:TIME:ROOT`."""

import re
from typing import Final, NamedTuple

from meshfold_core.errors import PayloadGone

__all__ = ("Reference",)

_FORM: Final = re.compile(r"lazy:([0-9a-f]{16}):([0-9a-f]{16}):([0-9]{1,20}):([0-9]{1,20}):([0-9a-f]{64}|)")


class Reference(NamedTuple):
    """Identifies a lazy payload among those of its producer."""

    incarnation: str
    route_tag: str
    number: int
    #: by the producer's wall clock
    published_ms: int
    #: hex of the hash of its index. Empty if the payload was not read before it was published
    root: str

    @property
    def is_forwarded(self) -> bool:
        """Whether an operator has passed the payload on. The engine then sets the top bit of the number."""
        return self.number >= 2**63

    def __str__(self) -> str:
        return ":".join(map(str, ("lazy", *self)))

    @staticmethod
    def may_be_in(meta: bytes) -> bool:
        """Return False if the metadata section of a batch has no reference that `parse` accepts."""
        return b"lazy:" in meta

    @classmethod
    def parse(cls, text: str) -> Reference:
        """Parse `PayloadLocation.reference`.

        :raises PayloadGone: if the text is not a reference
        """
        match = _FORM.fullmatch(text)
        if match is None:
            raise PayloadGone(f"{text[:60]!r} does not refer to a lazy payload", event="", route="")
        return cls(match[1], match[2], int(match[3]), int(match[4]), match[5])
