"""Fencing tokens, which let a resource reject the writes of former leaders.

A lease alone cannot authorize a write, because it can expire while the write is in flight. The leader
therefore sends its token with each write. The number of a token is the log index of the lease grant, so
numbers increase across restarts and are never reused. Tokens are comparable only within one election.
"""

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
    """Return the address that a node's grant must cover for the node to lead the election `name`.

    :param name: the name of the election: up to 128 characters from `a-z`, `0-9`, `.`, `_`, `/` and `-`,
        starting with a letter or a digit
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
    """A fencing token, which identifies one period of leadership in an election.

    Each new leader gets a higher `number`, also after a restart of the voters. Send the token with every
    write, so that a `Fence` can reject the writes of former leaders. `str(token)` is `election:number`.

    :param election: the name of the election
    :param number: the index of the control log entry that granted the lease
    :param proof: a voter's signature, which other nodes verify before they accept the token. It is ignored in
        comparisons
    """

    election: str
    #: log index of the grant
    number: int
    #: the signature of a voter for the node that won; other nodes check it before they accept the token
    proof: bytes = field(default=b"", compare=False, repr=False)

    def __str__(self) -> str:
        return f"{self.election}:{self.number}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a string of the form `election:number`, as returned by `str(token)`.

        :raises WiringError: if the string is not a token
        """
        name, _, number = text.rpartition(":")
        if not (number.isascii() and number.isdigit() and len(number) <= 20) or int(number) == 0:
            raise WiringError(
                f"{text[:60]!r} is not a fencing token",
                fix="write election:number, such as line-7:42",
                item="token",
            )
        return cls(check_name(name), int(number))
