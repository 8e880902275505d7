"""A benchmark measures only the release build."""

import pytest

import meshfold_native
from benchmarks.__main__ import main as run_suites
from benchmarks.release_build import ANY_BUILD, require_release_build
from benchmarks.workloads.__main__ import main as run_workloads


def test_only_a_release_build_is_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(ANY_BUILD, raising=False)
    monkeypatch.setattr("sys.argv", ["benchmarks", "--quick"])
    monkeypatch.setattr(meshfold_native, "OPT_LEVEL", "1")
    for main in (run_suites, run_workloads):
        with pytest.raises(SystemExit, match="not a release build"):
            main()
    monkeypatch.setattr(meshfold_native, "OPT_LEVEL", "3")
    require_release_build()
