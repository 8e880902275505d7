"""The result type of the checks that `meshfold status --checks` runs."""

from meshfold_mesh.protocol.call import Record

__all__ = ("CheckResult", "check")


class CheckResult(Record, frozen=True):
    """The result of one check. A check that only warns still has `ok` set."""

    name: str
    ok: bool
    warn: bool
    detail: str
    fix: str

    @property
    def line(self) -> str:
        """The line that `meshfold status --checks` prints for this result."""
        verdict = "warn" if self.warn else "ok  " if self.ok else "FAIL"
        return f"{verdict} {self.name}: {self.detail}" + (f" - {self.fix}" if self.fix else "")


def check(name: str, ok: bool, detail: str, fix: str = "", *, warn: bool = False) -> CheckResult:
    """Create a result. `fix` is included only if the check fails or warns."""
    return CheckResult(name, ok, warn and ok, detail, fix if warn or not ok else "")
