"""Modbus against a simulated device with the limits and habits of real ones."""

import contextlib
import itertools
from collections.abc import AsyncGenerator
from typing import Any

import pytest

from connectors.tests.support.direct import declared, opened, outcomes
from connectors.tests.support.simulated_modbus import SimulatedModbus
from meshfold.connectors import Modbus
from meshfold.core.errors import ConfigError, Rejected


@contextlib.asynccontextmanager
async def connected(device: SimulatedModbus, *tags: dict[str, Any], **options: Any) -> AsyncGenerator[Modbus]:
    """Without tags, each register is one."""
    plain = [{"key": str(address), "holding": address, "type": "uint16"} for address in device.registers]
    options.setdefault("timeout", "30s")
    async with device.serving() as url:
        source = Modbus(url, tags=[{"key": "a"} | tag for tag in tags] or plain, every="1ms", **options)
        async with opened(source, declared("json")):
            yield source


async def poll(source: Modbus) -> dict[str | None, Any]:
    return outcomes((await source.read()).items)


@pytest.mark.parametrize(
    ("quirks", "options", "requests"),
    [
        ({"registers_max": 50, "exception": 2}, {}, 2),
        ({"registers_max": 16, "exception": 3}, {}, 4),
        ({"registers_max": 50}, {"registers_max": 50}, 2),
        ({"pause_s": 0.02}, {"registers_max": 20, "pause": "25ms"}, 3),
        ({"pause_s": 0.04, "exception": 6, "busy_responses": 1}, {"registers_max": 30}, 2),
    ],
)
async def test_a_device_with_limits_is_read_completely(quirks: Any, options: Any, requests: int) -> None:
    device = SimulatedModbus({address: address for address in range(60)}, **quirks)
    async with connected(device, **options) as source:
        for _ in range(2):
            device.requests.clear()
            assert await poll(source) == {str(address): address for address in range(60)}
    assert len(device.requests) == requests


@pytest.mark.slow
async def test_an_ignored_request_spoils_only_its_own_tags() -> None:
    async with connected(
        SimulatedModbus({0: 1, 10: 2, 20: 3}, ignored_addresses=[10]), timeout="1s"
    ) as source:
        values = await poll(source)
    assert "set pause" in values.pop("10") and values == {"0": 1, "20": 3}


@pytest.mark.parametrize(
    ("tag", "words", "expected"),
    [
        ({"bit": 15}, [0x8000], True),
        ({"bit": 0}, [0xFFFE], False),
        ({"bit": 17, "type": "uint32", "order": "CDAB"}, [0, 2], True),
        ({"bit": 3, "missing": 0xFFFF}, [0xFFFF], None),
        ({"type": "string", "length": 3}, [0x4142, 0x4320, 0x00FF], "ABC"),
        ({"type": "string", "length": 1, "order": "BADC"}, [0x4142], "BA"),
        ({"type": "string", "length": 1}, [0xFFFF], None),
        ({"type": "int32", "order": "ABCD", "scale": 0.1, "missing": -(2**31)}, [0x8000, 0], None),
        ({"type": "int32", "order": "CDAB", "missing": 0x8000_0000}, [0, 0x8000], None),
        ({"type": "int16", "missing": "0x7FFF 0x8000"}, [0x8000], None),
        ({"type": "int16", "missing": [0x7FFF, 0x8000]}, [0x8001], -32767),
        ({"type": "float32", "order": "ABCD", "missing": -999.9}, [0xC479, 0xF99A], None),
        ({"type": "float32", "order": "ABCD", "missing": 0x7F7F_FFFF}, [0x7F7F, 0xFFFF], None),
        ({"type": "int16", "exponent": 1}, [5, 0x8000], None),
    ],
)
async def test_a_value_is_right_or_has_bad_quality(tag: Any, words: list[int], expected: object) -> None:
    async with connected(SimulatedModbus(dict(enumerate(words))), {"holding": 0} | tag) as source:
        (reading,) = (await source.read()).items
    assert (reading.value, reading.quality) == (expected, "bad" if expected is None else "good")


async def test_a_value_and_its_exponent_come_from_one_response_even_if_requests_are_split() -> None:
    states = itertools.cycle([{3: 2345, 6: -2}, {3: 234, 6: -1}, {3: 2, 6: 1}])
    device = SimulatedModbus(dict.fromkeys(range(8), 0), registers_max=4, exception=3)
    device.after_response = lambda: device.registers.update(next(states))
    watt = {"holding": 3, "type": "int16", "exponent": 6}
    async with connected(device, watt, {"key": "b", "holding": 2, "type": "int16"}) as source:
        assert {(await poll(source))["a"] for _ in range(4)} == {23.45, 23.4, 20.0}
    with pytest.raises(ConfigError, match="4 registers in one request"):
        Modbus("tcp://inverter", tags=[watt | {"key": "a"}], registers_max=3)


@pytest.mark.parametrize("functions", [(1, 3, 5, 6, 22), (1, 3, 15, 16)])
async def test_writes_use_the_function_codes_that_the_device_has(functions: tuple[int, ...]) -> None:
    device = SimulatedModbus({0: 0xF0, 1: 0, 2: 0, 3: -1, 4: 0}, functions=functions)
    writes: list[tuple[dict[str, Any], Any]] = [
        ({"holding": 0, "bit": 0}, True),
        ({"holding": 0, "bit": 7}, False),
        ({"coil": 1}, True),
        ({"holding": 2, "type": "uint16", "exponent": 3}, 23.4),
        ({"holding": 4, "type": "string", "length": 1}, "A"),
    ]
    for tag, value in writes:
        async with connected(device, tag | {"writable": True}) as source:
            assert await source.write("a", value) == value
            with pytest.raises(Rejected):
                await source.write("a", "too long")
    assert device.registers == {0: 0x71, 1: 1, 2: 234, 3: -1, 4: 0x4100}


async def test_an_excluded_function_code_is_never_sent() -> None:
    device = SimulatedModbus({0: 0})
    async with connected(device, {"holding": 0, "bit": 1, "writable": True}, write_functions=[16]) as source:
        await source.write("a", 1)
    assert (device.requests, device.registers) == ([3, 16, 3], {0: 2})
