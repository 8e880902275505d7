"""Decides which command runs a test, and records its CPU time.

Every test of the repository is also watched for secrets in what it prints (security/tests/leak_watch.py).
"""

import gc
import logging
import os
import re
import signal
from collections.abc import Generator
from pathlib import Path

import hypothesis
import pytest

from security.tests.leak_watch import pytest_runtest_makereport

__all__ = (
    "pytest_collection",
    "pytest_collection_modifyitems",
    "pytest_ignore_collect",
    "pytest_itemcollected",
    "pytest_runtest_makereport",
    "pytest_runtest_protocol",
    "pytest_runtest_setup",
    "pytest_runtest_teardown",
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
# Simulations and syntax trees have millions of objects. By default, each 700 new ones start a collection.
gc.set_threshold(10_000)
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
_CPU_S_AT_SETUP = pytest.StashKey[float]()
_WHOLE_MESH = ("integration", "test_whole_mesh.py")
#: A test with one of these markers is not part of `make test`.
_OTHER_COMMANDS = ("slow", "soak", "deploy", "rehearsal", "peers")
_MARKS_WHOLE_FILE = re.compile(
    rf"^pytestmark = \[?\s*pytest\.mark\.({'|'.join(_OTHER_COMMANDS)})\b", re.MULTILINE
)


def _may_have_quick_tests(path: Path, root: Path) -> bool:
    """Return whether a file tests a package of the product, or the whole mesh."""
    package, *rest = parts = path.relative_to(root).parts
    return parts == _WHOLE_MESH or (rest[:1] == ["tests"] and (root / package / "python").is_dir())


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep `make test` from importing files without quick tests, because it lacks their libraries."""
    if config.option.markexpr != "quick" or collection_path.suffix != ".py":
        return None
    if not _may_have_quick_tests(collection_path, config.rootpath):
        return True
    return True if _MARKS_WHOLE_FILE.search(collection_path.read_text(encoding="utf-8")) else None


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
    markers = {marker.name for marker in item.iter_markers()}
    if "quick" in markers:
        raise pytest.UsageError(f"{item.nodeid}: remove the marker quick, which only conftest.py sets")
    if markers.isdisjoint(_OTHER_COMMANDS) and _may_have_quick_tests(item.path, item.config.rootpath):
        item.add_marker("quick")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Spread the files of each top-level folder evenly over the run.

    Real processes use CPU time for as long as their test runs, which is longer if several start at once.
    """
    files_by_folder: dict[str, dict[Path, int]] = {}
    for item in items:
        # The workers of a parallel run must agree on the ids, also of the tests that CI does not select.
        assert " at 0x" not in item.nodeid, f"{item.nodeid} contains an address: give its parameters `ids`"
        files = files_by_folder.setdefault(item.nodeid.partition("/")[0], {})
        files.setdefault(item.path, len(files))
    places = {path: index / len(files) for files in files_by_folder.values() for path, index in files.items()}
    items.sort(key=lambda item: places[item.path])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Restore the root logger. A command in this process gives it a stream that ends with the test.

    Also postpone garbage collection until a simulated mesh has ended. One collection then frees all of it.
    """
    handlers = list(logging.root.handlers)
    level = logging.root.level
    if item.get_closest_marker("in_simulation"):
        gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()
        logging.root.handlers[:] = handlers
        logging.root.setLevel(level)


def _cpu_s() -> float:
    """Return the CPU time of this process, and of its children that have ended."""
    return sum(os.times()[:4])


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Note the CPU time before the fixtures of a test are set up."""
    item.stash[_CPU_S_AT_SETUP] = _cpu_s()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    """Add the CPU time of a test to its JUnit report, for tools/ci_summary.py."""
    try:
        return (yield)
    finally:
        item.user_properties.append(("cpu_s", round(_cpu_s() - item.stash[_CPU_S_AT_SETUP], 2)))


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
