"""Probes the sources of a gateway file without a mesh.

Each source is opened and read once. Nothing is acknowledged or saved, so a probe does not affect a running
gateway's offsets.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from typing import Any, Final

import msgspec

from meshfold_connectors.gateway.plan import Plan, PlannedConnector
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.durations import instant_ns
from meshfold_core.errors import MeshfoldError
from meshfold_core.ports.connectors import Reading, Setup

__all__ = ("ProbeResult", "ProbedReading", "probe")

CLOSE_S: Final = 5.0
READINGS_MAX: Final = 1000


class ProbedReading(msgspec.Struct, frozen=True):
    """A reading as plain data. `time` is in ns."""

    key: str | None
    value: Any
    time: int | None
    quality: str
    reason: str


class ProbeResult(msgspec.Struct, frozen=True):
    """The readings that a source produced, or the reason why it produced none."""

    source: str
    readings: list[ProbedReading]
    error: str = ""


async def probe(plan: Plan, timeout_s: float) -> list[ProbeResult]:
    """Return the first readings of each source that arrive within a time."""
    sources = {name: planned for name, planned in plan.connectors.items() if planned.kind == "source"}
    return await all_of(_probe(name, planned, timeout_s) for name, planned in sources.items())


async def _probe(name: str, planned: PlannedConnector, timeout_s: float) -> ProbeResult:
    source = planned.connector
    setup = Setup(name, f"meshfold-probe-{os.urandom(4).hex()}", planned.route, is_probe=True)
    is_open = False
    try:
        async with asyncio.timeout(timeout_s):
            await source.open(setup)
            is_open = True
            while not (items := (await source.read()).items):
                pass
        return ProbeResult(name, [_plain(planned, reading) for reading in items[:READINGS_MAX]])
    except Exception as error:  # noqa: BLE001 - each library has errors of its own
        is_quiet = is_open and isinstance(error, TimeoutError)
        quiet = f"it is connected, but nothing has arrived in {timeout_s:g} s"
        return ProbeResult(name, [], quiet if is_quiet else setup.describe(error))
    finally:
        with contextlib.suppress(Exception):
            async with asyncio.timeout(CLOSE_S):
                await source.close()


def _plain(planned: PlannedConnector, reading: Reading) -> ProbedReading:
    if reading.quality != "good":
        return ProbedReading(reading.key, None, None, reading.quality, reading.reason)
    try:
        planned.route.encode_value(reading.value)
        time_ns = None if reading.time is None else instant_ns(reading.time, "time")
    except MeshfoldError as error:
        return ProbedReading(reading.key, None, None, "refused", str(error))
    return ProbedReading(reading.key, planned.route.schema.plain(reading.value), time_ns, "good", "")
