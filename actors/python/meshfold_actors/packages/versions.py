"""Compares a release of Meshfold with the version specifiers of PEP 440.

The library `packaging` is not part of the base installation. Only a final release is ever compared, which
needs few of its rules.
"""

import re
from typing import Final

__all__ = ("satisfies",)

_CLAUSE: Final = re.compile(r"\s*(~=|===?|!=|<=?|>=?)\s*v?(\d+(?:\.\d+)*)(\.\*|[-_.]?[a-z][-\w.]*)?\s*")


def satisfies(release: str, specifiers: str) -> bool:
    """Return whether a release such as `0.4.0` is within specifiers such as `>=0.4,<0.5`.

    No release satisfies a clause that is invalid, or has an epoch or a local version.
    """
    own = _numbers(release.partition("-")[0])
    return all(_holds(own, clause) for clause in specifiers.lower().split(",") if clause.strip())


def _numbers(release: str) -> list[int]:
    return [int(number) for number in release.split(".")]


def _holds(own: list[int], clause: str) -> bool:
    if (match := _CLAUSE.fullmatch(clause)) is None:
        return False
    operator, release, suffix = match.groups("")
    named = _numbers(release)
    padded = own + [0] * len(named)
    if suffix == ".*":
        return operator == ("==" if padded[: len(named)] == named else "!=")
    # A post-release follows its release. Pre-releases and development releases precede it.
    phase = 0 if not suffix else 1 if suffix.lstrip("-_.").startswith("post") else -1
    left = (padded, 0)
    right = (named + [0] * len(own), phase)
    return {
        "===": own == named and not suffix,
        "==": left == right,
        "!=": left != right,
        "<": left < right,
        "<=": left <= right,
        ">": left > right,
        ">=": left >= right,
        "~=": left >= right and padded[: len(named) - 1] == named[:-1],
    }[operator]
