"""Fencing tokens. A leader sends its token with each effect, so that the sink can refuse former leaders.

The number of a token is the log index of the grant. So numbers rise, also across restarts, and no number is
used twice. Tokens are comparable only within one election.

A lease alone does not authorise an effect, because it can end while the effect is on its way.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass, field
from typing import Final, Self

from meshfold_core.errors import WiringError
from meshfold_core.model.address import Address

__all__ = ("NAME_BYTES_MAX", "Token", "check_name", "election_address")

NAME_BYTES_MAX: Final = 128
_NAME: Final = re.compile(r"[a-z0-9][a-z0-9._/-]*")


def check_name(name: str) -> str:
    """Check the name of an election and return it.

    A name contains only `a-z`, `0-9`, `.`, `_`, `/` and `-`, begins with a letter or digit,
    and has at most 128 characters.

    :raises WiringError: if the name is not valid
    """
    if len(name) > NAME_BYTES_MAX or _NAME.fullmatch(name) is None:
        raise WiringError(
            f"{name[:40]!r} is not a valid name of an election",
            fix=f"use a-z, 0-9 and . _ / -, at most {NAME_BYTES_MAX} characters,"
            " beginning with a letter or digit",
            item="election",
        )
    return name


def election_address(name: str) -> Address:
    """Return the address that a grant must cover to allow its holder to lead the election `name`.

    :raises WiringError: if the name is not valid
    """
    check_name(name)
    try:
        return Address.of("elections", "by-name", name, plane="state", layer="internal", variant="state")
    except WiringError:
        # The name is too long for a part of an address, or reserved there.
        # Use its hash, after a zero byte so that it cannot be confused with another name.
        digest = "\0" + hashlib.sha256(name.encode()).hexdigest()[:40]
        return Address.of("elections", "by-name", digest, plane="state", layer="internal", variant="state")


@dataclass(frozen=True, slots=True)
class Token:
    """A fencing token: proves the leadership of an election until a higher token is granted."""

    election: str
    #: log index of the grant
    number: int
    #: the signature of a voter for the node that won; other nodes check it before they accept the token
    proof: bytes = field(default=b"", compare=False, repr=False)

    def __str__(self) -> str:
        return f"{self.election}:{self.number}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the text `election:number`, which `str` returns.

        :raises WiringError: if the text is not a token
        """
        name, _, number = text.rpartition(":")
        if not (number.isascii() and number.isdigit() and len(number) <= 20) or int(number) == 0:
            raise WiringError(
                f"{text[:60]!r} is not a fencing token",
                fix="write election:number, such as line-7:42",
                item="token",
            )
        return cls(check_name(name), int(number))
