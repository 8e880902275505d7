"""Checks NATS subjects and headers."""

import re
from functools import lru_cache

from meshfold_core.errors import WiringError

__all__ = ("check_headers", "check_subject")

SUBJECT_BYTES_MAX = 1024
SUBJECTS_KEPT_MAX = 256
#: The server closes the connection if a header block is larger. Ours are tiny.
HEADERS_BYTES_MAX = 16 * 1024
HEADER_FIXED_BYTES = len(b"NATS/1.0\r\n\r\n")
#: Most subjects are like this, and need no further check.
_PLAIN = re.compile(r"[\w$-]++(?:\.[\w$-]++)*+", re.ASCII)
#: A token of HTTP, as nats-py requires.
_HEADER_KEY = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)


@lru_cache(SUBJECTS_KEPT_MAX)
def check_subject(subject: str, *, wildcards: bool) -> str:
    """Return the subject if it is valid.

    :raises WiringError: if it is empty or too long, has an empty token, white space, control characters, or
        wildcards that are not allowed
    """
    if len(subject) <= SUBJECT_BYTES_MAX and _PLAIN.fullmatch(subject):
        return subject
    tokens = subject.split(".")
    bad = (
        not all(tokens)
        or len(subject.encode()) > SUBJECT_BYTES_MAX
        or any(character.isspace() or ord(character) < 32 for character in subject)
        or ">" in tokens[:-1]
        or (not wildcards and ("*" in tokens or ">" in tokens))
    )
    if bad:
        raise WiringError(
            f"{subject[:80]!r} is not a subject",
            fix="use tokens joined by dots, without spaces" + ("" if wildcards else " and wildcards"),
            item=subject[:80],
        )
    return subject


def check_headers(headers: dict[str, str]) -> int:
    """Return the size of the headers in bytes.

    :raises WiringError: if a key or value is invalid, or the headers are too large
    """
    size = HEADER_FIXED_BYTES
    for key, value in headers.items():
        if not _HEADER_KEY.fullmatch(key) or "\r" in value or "\n" in value:
            raise WiringError(
                f"{key[:40]!r} is not a header",
                fix="use a printable key, and a value on one line",
                item=key[:40],
            )
        size += len(key.encode()) + len(value.encode()) + 4
    if size > HEADERS_BYTES_MAX:
        raise WiringError(f"headers of {size} bytes", fix=f"use at most {HEADERS_BYTES_MAX}", item="headers")
    return size
