"""Common checks for hostile input: it is refused with the expected reason and counted,
and nothing else has changed.
"""

import random
from collections.abc import Callable, Iterable
from typing import Any

from meshfold.core.errors import FrameRejected, KeyMissing
from security.tests.parties import SECRET, Mesh, Party

__all__ = ("ANY_REASON", "VARIANTS", "Row", "refused_as")

#: What a frame with a random bit changed may be refused for.
ANY_REASON = (
    *("magic", "version", "flags", "suite", "kind", "ext", "size", "route", "epoch", "policy", "unsigned"),
    *("sig", "tag", "replay", "age", "incarnation", "clock", "short", "member", "limit", "gap"),
)
#: Generated variants of each row about bytes.
VARIANTS = 100


def refused_as(work: Callable[[], Any]) -> str:
    """Return the reason with which `work` was refused. A missing key counts as `epoch`, as in the opener."""
    try:
        work()
    except FrameRejected as error:
        return error.reason
    except KeyMissing:
        return "epoch"
    raise AssertionError("accepted")


class Row:
    """Runs the frames of a row of docs/contributing/hostile.toml against one reader."""

    def __init__(self, mesh: Mesh, reader: Party | None = None) -> None:
        self.mesh = mesh
        self.reader = reader or mesh.hub
        self.seed = random.randrange(2**32)
        self.rng = random.Random(self.seed)

    def refuses(self, frames: Iterable[bytes], *reasons: str, form: Any = "d", address: Any = SECRET) -> int:
        """Check that the reader refuses every frame. Returns the number of frames."""
        count = 0
        opener = self.reader.opener
        for raw in frames:
            before = opener.counters()
            state = opener.fingerprint()
            found = refused_as(lambda raw=raw: opener.open_events(form, address, raw))  # type: ignore[misc]
            assert found in reasons, f"{found} instead of {reasons}, variant {count}, seed {self.seed}"
            after = opener.counters()
            assert after.pop(found) == before.pop(found, 0) + 1, f"counter of {found}, seed {self.seed}"
            assert after == before, f"another counter moved, seed {self.seed}"
            assert opener.fingerprint() == state, f"state changed, variant {count}, seed {self.seed}"
            count += 1
        self.traffic_flows()
        return count

    def traffic_flows(self) -> None:
        """Check that a valid frame is still accepted."""
        opened = self.reader.opener.open_events("d", SECRET, self.mesh.edge.seal().whole())
        assert opened.payload == b"the payload"

    def flipped(self, raw: bytes) -> bytes:
        """Return the bytes with one random bit flipped."""
        place = self.rng.randrange(len(raw))
        return self.changed(raw, place, raw[place] ^ 1 << self.rng.randrange(8))

    @staticmethod
    def changed(raw: bytes, place: int, *values: int) -> bytes:
        """Return the bytes with a part replaced."""
        return raw[:place] + bytes(values) + raw[place + len(values) :]
