"""Generated tests get new seeds on request, and keep those that have failed."""

from pathlib import Path

import pytest

from tools import seeds
from tools.seeds import FAILED_SEEDS

pytest_plugins = ("pytester",)

ROOT = Path(__file__).parents[2]
GENERATED = """
import pytest

@pytest.mark.seeds(range(2), new=3)
@pytest.mark.parametrize("size", [1, 2])
def test_drawn(seed, size):
    assert seed != 701
"""


def test_a_new_seed_that_fails_runs_from_then_on(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("[pytest]\nmarkers = soak")
    pytester.makepyfile(test_generated=GENERATED)
    kept = pytester.path / FAILED_SEEDS
    kept.parent.mkdir()
    kept.touch()

    def run(*options: str) -> list[int]:
        return pytester.inline_run(*options, plugins=[seeds]).countoutcomes()

    assert run() == [4, 0, 0]
    assert run("-m", "soak", "--new-seeds=700") == [4, 0, 2]
    assert kept.read_text() == "test_generated.py::test_drawn 701\n"
    assert run("-m", "not soak") == [4, 0, 2]
    assert run("-m", "soak", "--new-seeds=900..909") == [20, 0, 0]


def test_each_kept_seed_belongs_to_a_test_that_takes_seeds() -> None:
    for line in (ROOT / FAILED_SEEDS).read_text().splitlines():
        path, name = line.split()[0].split("::")
        before, found, _ = (ROOT / path).read_text().partition(f"def {name}(")
        assert found and "@pytest.mark.seeds(" in before.rpartition("\n\n")[2], line
