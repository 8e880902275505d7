"""`CheckResult`: a line of `meshfold doctor`."""

from __future__ import annotations

from meshfold_mesh.protocol.call import Record

__all__ = ("CheckResult", "check")


class CheckResult(Record, frozen=True):
    """The result of one check. One that warns is also `ok`."""

    name: str
    ok: bool
    warn: bool
    detail: str
    fix: str

    @property
    def line(self) -> str:
        """As the command prints it."""
        verdict = "warn" if self.warn else "ok  " if self.ok else "FAIL"
        return f"{verdict} {self.name}: {self.detail}" + (f" - {self.fix}" if self.fix else "")


def check(name: str, ok: bool, detail: str, fix: str = "", *, warn: bool = False) -> CheckResult:
    """Return a check. `fix` is only included if it fails or warns."""
    return CheckResult(name, ok, warn and ok, detail, fix if warn or not ok else "")
