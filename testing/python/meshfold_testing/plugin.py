"""The pytest plugin, which provides the `mesh` fixture, the `mesh` marker and the `--mesh-seed` option.

A test that uses the fixture runs inside the simulation, as do the `async def` fixtures that depend on it. The
plugin needs no separate asyncio plugin, and does not interfere with one.
"""

import inspect
from collections.abc import Callable, Generator, Iterator
from functools import wraps
from types import MethodType
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from meshfold_testing.mesh import SimulatedMesh
    from meshfold_testing.runner import Run

__all__ = ("mesh", "simulated_mesh")

_RUN = pytest.StashKey["Run"]()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add `--mesh-seed`."""
    parser.getgroup("meshfold").addoption(
        "--mesh-seed", type=int, default=0, help="the seed of simulated meshes that have none of their own"
    )


def pytest_configure(config: pytest.Config) -> None:
    """Declare the marker."""
    config.addinivalue_line(
        "markers",
        (
            "mesh(seed, voters, grace, rules): the options of the simulated mesh,"
            " as of meshfold.testing.simulate"
        ),
    )


@pytest.fixture
def simulated_mesh(request: pytest.FixtureRequest) -> Iterator[SimulatedMesh]:
    """The same as `mesh`, for projects that have a fixture of their own with that name."""
    from meshfold_testing.runner import Run

    options: dict[str, Any] = {"seed": request.config.getoption("--mesh-seed")}
    for marker in reversed(list(request.node.iter_markers("mesh"))):
        options.update(marker.kwargs)
    with Run(**options) as run:
        request.node.stash[_RUN] = run
        try:
            yield run.mesh
        finally:
            del request.node.stash[_RUN]


@pytest.fixture
def mesh(simulated_mesh: SimulatedMesh) -> SimulatedMesh:
    """A simulated mesh with a running broker and voters. See `meshfold.testing.SimulatedMesh`."""
    return simulated_mesh


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    """Run a test in its simulation."""
    run = pyfuncitem.stash.get(_RUN, None)
    if run is None:
        return (yield)
    outer = pyfuncitem.obj
    # Another plugin may have wrapped it, to run it in a real event loop.
    test = inspect.unwrap(outer, stop=inspect.iscoroutinefunction)
    if not inspect.iscoroutinefunction(test):
        pytest.fail(f"{pyfuncitem.name} uses a simulated mesh, so it must be an `async def`", pytrace=False)
    pyfuncitem.obj = lambda **fixtures: run.test(lambda: test(**fixtures))
    try:
        return (yield)
    finally:
        pyfuncitem.obj = outer


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_fixture_setup(fixturedef: Any, request: pytest.FixtureRequest) -> Generator[None, object, object]:
    """Run an `async def` fixture in the simulation, if that has begun."""
    run = request.node.stash.get(_RUN, None)
    function = fixturedef.func
    if run is not None:
        fixturedef.func = _in_simulation(run, function)
    try:
        return (yield)
    finally:
        fixturedef.func = function


def _in_simulation(run: Run, function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap an asynchronous fixture in a synchronous one that runs it in the simulation.

    A method stays a method, because pytest binds it to the test's instance again.
    """
    plain = getattr(function, "__func__", function)

    def value(*instance: object, **fixtures: object) -> object:
        return run.simulation.run(lambda: plain(*instance, **fixtures))

    def value_and_cleanup(*instance: object, **fixtures: object) -> Iterator[object]:
        steps = plain(*instance, **fixtures)
        yield run.simulation.run(lambda: anext(steps))
        run.simulation.run(lambda: anext(steps, None))

    if not inspect.iscoroutinefunction(plain) and not inspect.isasyncgenfunction(plain):
        return function
    runner: Any = wraps(plain, updated=())(value if inspect.iscoroutinefunction(plain) else value_and_cleanup)
    return MethodType(runner, function.__self__) if inspect.ismethod(function) else runner
