"""The helpers that make imports cheaper leave the interpreter as they found it."""

import gc
import importlib
import sys
from pathlib import Path

import pytest

from meshfold_core.imports import deferred_import, without_collections


def test_a_deferred_package_is_loaded_on_first_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "seldom_used.py").write_text("ANSWER = 42")
    monkeypatch.syspath_prepend(tmp_path)
    with deferred_import("seldom_used"):
        module = importlib.import_module("seldom_used")
    assert "seldom_used" not in sys.modules
    assert module.ANSWER == sys.modules.pop("seldom_used").ANSWER == 42


def test_a_deferred_package_that_is_not_installed_fails_to_import() -> None:
    with pytest.raises(ImportError), deferred_import("not_installed"):
        importlib.import_module("not_installed")


def test_the_collector_runs_again_after_a_failed_import() -> None:
    with pytest.raises(ImportError), without_collections():
        assert not gc.isenabled()
        importlib.import_module("not_installed")
    assert gc.isenabled()
