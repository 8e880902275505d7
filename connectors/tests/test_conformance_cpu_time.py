"""The verdict of the conformance suite on CPU time does not depend on the speed or the load of a machine."""

import contextlib
from types import SimpleNamespace
from typing import Any

import pytest

from meshfold_connectors.conformance import sources


@pytest.mark.parametrize("slowness", [1, 100])
@pytest.mark.parametrize(
    ("costs_s", "passes"),
    [([0.1], True), ([60.0, 60.0, 0.1], True), ([5.0] * 3, False)],
    ids=["linear", "disturbed", "quadratic"],
)
async def test_only_a_parser_that_is_slow_for_its_machine_fails(
    monkeypatch: pytest.MonkeyPatch, slowness: int, costs_s: list[float], passes: bool
) -> None:
    used_s = 0.0
    costs = iter(costs_s)

    def work(seconds: float) -> None:
        nonlocal used_s
        used_s += slowness * seconds

    async def send_costly() -> None:
        work(next(costs))

    async def deliver() -> None:
        pass

    monkeypatch.setattr(sources, "time", SimpleNamespace(process_time=lambda: used_s))
    monkeypatch.setattr(sources, "_reference_work", lambda: work(0.02), raising=False)
    scenario: Any = SimpleNamespace(peer=SimpleNamespace(send_costly=send_costly), deliver=deliver)
    with contextlib.nullcontext() if passes else pytest.raises(AssertionError, match="CPU time"):
        await sources._check_cpu_time(scenario)
