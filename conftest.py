"""Every test of the repository is watched for secrets in what it prints (security/tests/leak_watch.py)."""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Generator

import hypothesis
import pytest

from security.tests.leak_watch import pytest_runtest_makereport

__all__ = (
    "pytest_collection",
    "pytest_itemcollected",
    "pytest_runtest_makereport",
    "pytest_xdist_auto_num_workers",
)

pytest_plugins = ("tools.seeds",)

# Commands run with buffered output, as they do for users.
os.environ.pop("PYTHONUNBUFFERED", None)
# Without cached bytecode, every process that a test starts would compile the whole package.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
# The tests run the benchmarks, but ignore their figures.
os.environ["MESHFOLD_TEST_ANY_BUILD"] = "1"
# A shell that starts us in its background lets Ctrl-C be ignored,
# and with us every process that a test starts.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
# A busy machine must not fail a property test.
# `.ci/run` selects the profile `ci`, which also fixes the examples.
hypothesis.settings.register_profile(
    "patient",
    hypothesis.settings(),
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("patient")


_COLLECTED_TESTS = pytest.StashKey[set[str]]()


def _is_later_variant(item: pytest.Item) -> bool:
    """Return whether the same test has already been collected with other parameters."""
    collected = item.config.stash.setdefault(_COLLECTED_TESTS, set())
    test = item.nodeid.partition("[")[0]
    is_later = test in collected
    collected.add(test)
    return is_later


def pytest_itemcollected(item: pytest.Item) -> None:
    """Add the markers that follow from others, so that `-m` can select them."""
    if not item.get_closest_marker("soak") and _is_later_variant(item):
        for marker in ("slow", "soak"):
            if item.get_closest_marker(f"{marker}_variants"):
                item.add_marker(marker)
    if "simulated_mesh" in getattr(item, "fixturenames", ()):
        item.add_marker("in_simulation")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exempt the tests and their modules from garbage collection, which would scan them repeatedly."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


def pytest_xdist_auto_num_workers() -> int:
    """Return how many tests run at once with `-n auto`:
    twice the cores, because many tests wait for processes.
    """
    return 2 * (os.cpu_count() or 1)
