"""A tamper-evident audit log: a hash chain of entries with signed heads.

Each line is a JSON document with its keys in alphabetical order. Its field `prev` is the SHA-256 of the
previous line, or zeros in the first line. There are two kinds of line:

- An entry has `seq` (starting at 1), `at_ms`, and the fields that describe the decision: `who`, `action`,
  `route`, `allowed`, `because`, `grant` and `count`.
- A head has `head` (the last `seq` that it covers), `at_ms` and `sig`. The signature covers "MF1 audit", a
  NUL byte, and the line without `sig`.

Verification detects any entry that was changed, removed or inserted. A truncated log can be detected only by
a verifier that has seen a later head.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from meshfold_core.errors import FrameRejected
from meshfold_security.keys import NodeKeys, verify

__all__ = ("AuditChain", "AuditReport", "read_audit")

DOMAIN: Final = b"MF1 audit"
START: Final = "0" * 64
LINE_BYTES_MAX: Final = 8192
TEXT_MAX: Final = 500


def _line(document: dict[str, Any]) -> bytes:
    return json.dumps(document, sort_keys=True, separators=(",", ":"), ensure_ascii=True).encode()


def _hash(line: bytes) -> str:
    return hashlib.sha256(line).hexdigest()


class AuditChain:
    """Creates the lines of an audit log.

    To continue a log, pass the `seq` and `prev` that `read_audit` returned for it.
    """

    def __init__(self, seq: int = 0, prev: str = START) -> None:
        self.seq = seq
        #: SHA-256 of the last line
        self.prev = prev
        self._headed = seq

    def entry(
        self,
        at_ms: int,
        *,
        who: str,
        action: str,
        route: str,
        allowed: bool,
        because: str,
        grant: str = "",
        count: int = 1,
    ) -> bytes:
        """Return the next entry as a line, without a newline."""
        self.seq += 1
        line = _line(
            {
                "seq": self.seq,
                "at_ms": at_ms,
                "who": who[:TEXT_MAX],
                "action": action[:TEXT_MAX],
                "route": route[:TEXT_MAX],
                "allowed": allowed,
                "because": because[:TEXT_MAX],
                "grant": grant,
                "count": count,
                "prev": self.prev,
            }
        )
        self.prev = _hash(line)
        return line

    def head(self, keys: NodeKeys, at_ms: int) -> bytes | None:
        """Return a signed head for the entries so far, or None if there are none since the last head."""
        if self._headed == self.seq:
            return None
        self._headed = self.seq
        document: dict[str, Any] = {"head": self.seq, "at_ms": at_ms, "prev": self.prev}
        document["sig"] = keys.sign(DOMAIN, _line(document)).hex()
        line = _line(document)
        self.prev = _hash(line)
        return line


@dataclass
class AuditReport:
    """The result of reading an audit log."""

    entries: list[dict[str, Any]] = field(default_factory=list[dict[str, Any]])
    #: the highest seq that a signed head covers
    signed_to: int = 0
    #: why the chain is broken; empty if it is intact
    broken: str = ""
    #: number and hash of the last valid line, from which the log can be continued
    seq: int = 0
    prev: str = START


def read_audit(lines: Iterable[bytes], node_pub: bytes, *, first: bool = True) -> AuditReport:
    """Read and verify an audit log, up to the first invalid line.

    :param node_pub: the public key of the node that wrote the log
    :param first: whether `lines` begin with the first line of the log
    :return: all entries before the first invalid line, and why that line is invalid
    """
    report = AuditReport()
    known = first
    for number, line in enumerate(lines, 1):
        try:
            document = json.loads(line)
            if len(line) > LINE_BYTES_MAX or _line(document) != line:
                raise ValueError
            prev = str(document["prev"])
            is_head = "head" in document
            seq = int(document["head" if is_head else "seq"])
        except (ValueError, KeyError, TypeError):
            report.broken = f"line {number} is not a valid line of an audit log"
            return report
        if known and prev != report.prev:
            report.broken = (
                f"line {number} does not follow the line before it: an entry was changed, removed or inserted"
            )
            return report
        if not is_head and known and seq != report.seq + 1:
            report.broken = f"line {number} has the number {seq}, but the entry before it has {report.seq}"
            return report
        if is_head and not _is_head_valid(document, node_pub):
            report.broken = f"line {number}: the signature of the head for entry {seq} is not valid"
            return report
        if is_head and known and seq != report.seq:
            report.broken = f"line {number}: a head for entry {seq} follows entry {report.seq}"
            return report
        known = True
        report.seq = seq
        report.prev = _hash(line)
        if is_head:
            report.signed_to = seq
        else:
            report.entries.append(document)
    return report


def _is_head_valid(document: dict[str, Any], node_pub: bytes) -> bool:
    signed_data = {name: value for name, value in document.items() if name != "sig"}
    try:
        verify(node_pub, DOMAIN, _line(signed_data), bytes.fromhex(str(document.get("sig", ""))))
    except (FrameRejected, ValueError):
        return False
    return True
