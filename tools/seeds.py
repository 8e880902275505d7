"""The pytest plugin that chooses the seeds of generated tests, and keeps those that have failed.

`@pytest.mark.seeds(range(20), new=100)` runs a test with these values of its parameter `seed`:

- the given ones, which may be `pytest.param`s with markers;
- those that `failed_seeds.txt` lists for it;
- with `--new-seeds FIRST`, `new` consecutive ones from `FIRST` on, or by default as many as are given. With
  `--new-seeds A..B`, all of those. They have the marker `soak`, and each that fails is added to the file.
"""

from collections.abc import Generator, Iterable
from pathlib import Path
from typing import Any, Final

import pytest

#: Each line has a test without its parameters, and a seed. The path is relative to the root of the tests.
FAILED_SEEDS: Final = Path("tools/failed_seeds.txt")


def seed_range(text: str) -> range:
    """Parse one seed, or `A..B` with both ends."""
    first, _, last = text.partition("..")
    return range(int(first), int(last or first) + 1)


def _test_name(node: pytest.Item) -> str:
    return node.nodeid.partition("[")[0]


def _failed_seeds(node: pytest.Item) -> list[int]:
    rows = map(str.split, (node.config.rootpath / FAILED_SEEDS).read_text().splitlines())
    return [int(seed) for test, seed in rows if test == _test_name(node)]


def _new_seeds(config: pytest.Config, count: int) -> range:
    if (text := config.getoption("--new-seeds")) is None:
        return range(0)
    return seed_range(text) if ".." in text else range(int(text), int(text) + count)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add `--new-seeds`."""
    parser.addoption("--new-seeds", metavar="FIRST|A..B", help="also run generated tests with these seeds")


def pytest_configure(config: pytest.Config) -> None:
    """Declare the marker."""
    config.addinivalue_line("markers", "seeds(given, new): the seeds of a generated test; see tools/seeds.py")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Give a test with the marker its seeds."""
    test = metafunc.definition
    if (marker := test.get_closest_marker("seeds")) is None:
        return
    given: Iterable[Any] = marker.args[0]
    seeds = {seed if isinstance(seed, int) else seed.values[0]: seed for seed in given}
    new = _new_seeds(metafunc.config, marker.kwargs.get("new", len(seeds)))
    for further, marks in ((_failed_seeds(test), []), (new, [pytest.mark.soak])):
        seeds |= {seed: pytest.param(seed, marks=marks) for seed in further if seed not in seeds}
    metafunc.parametrize("seed", list(seeds.values()))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Keep a new seed that has failed."""
    report = yield
    if report.failed and isinstance(item, pytest.Function) and item.get_closest_marker("seeds"):
        seed = item.callspec.params["seed"]
        first = _new_seeds(item.config, 1)
        if first and isinstance(seed, int) and seed >= first.start and seed not in _failed_seeds(item):
            with (item.config.rootpath / FAILED_SEEDS).open("a") as file:
                file.write(f"{_test_name(item)} {seed}\n")
            report.sections.append(
                ("seed", f"The seed {seed} was added to {FAILED_SEEDS}. Commit that file.")
            )
    return report
