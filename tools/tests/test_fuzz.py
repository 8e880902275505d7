"""The fuzzer finds a planted error, and every fuzz target runs for a moment without one."""

import pytest

from security.tests.fuzz_targets import Target
from tools import fuzz
from tools.fuzz import TARGETS


@pytest.mark.parametrize("name", sorted(TARGETS))
def test_each_target_refuses_what_it_must_not_take(name: str) -> None:
    count, ways, found = fuzz.fuzz(TARGETS[name](), 0.2, 7)
    assert found == ""
    assert count > 0
    assert ways > 1


def test_a_planted_fault_is_found() -> None:
    def careless(data: bytes) -> str:
        return "ok" if data[3:4] != b"\xff" else str(data[10_000])

    target = Target("planted", (b"abcdefgh",), careless)
    _, _, found = fuzz.fuzz(target, 20.0, 1)
    assert "IndexError" in found
