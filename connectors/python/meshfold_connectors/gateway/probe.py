"""Probes the sources of a gateway file without a mesh.

Each source is opened and read once. Nothing is acknowledged or saved, so a probe does not affect a running
gateway's offsets.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from meshfold_connectors.gateway.plan import Plan, PlannedConnector
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import MeshfoldError
from meshfold_core.ports.connectors import Reading, Setup, Source
from meshfold_mesh.connectors.options import SourceOptions

__all__ = ("ProbeResult", "ProbedMessage", "ProbedReading", "probe")

CLOSE_S: Final = 5.0
#: How long a broker is read after its first readings. Its retained messages arrive in several packets.
BURST_S: Final = 0.2
READINGS_MAX: Final = 1000
MESSAGES_MAX: Final = 100
PAYLOAD_BYTES_MAX: Final = 4096


class ProbedReading(msgspec.Struct, frozen=True):
    """A reading as plain data. `time` is in ns."""

    key: str | None
    value: Any
    time: int | None
    quality: str
    reason: str


class ProbedMessage(msgspec.Struct, frozen=True):
    """A raw message with its readings, or with the reason why it has none."""

    topic: str
    #: its first 4 KiB, as text or as `hex:` and digits. None for a tombstone
    payload: str | None
    readings: list[ProbedReading]
    reason: str


class ProbeResult(msgspec.Struct, frozen=True):
    """The readings that a source produced, or the reason why it produced none."""

    source: str
    readings: list[ProbedReading]
    error: str
    messages: list[ProbedMessage]
    warnings: list[str]


async def probe(plan: Plan, timeout_s: float) -> list[ProbeResult]:
    """Return the first readings of each source that arrive within a time."""
    sources = {name: planned for name, planned in plan.connectors.items() if planned.kind == "source"}
    return await all_of(_probe(name, planned, timeout_s) for name, planned in sources.items())


async def _probe(name: str, planned: PlannedConnector, timeout_s: float) -> ProbeResult:
    options = SourceOptions.of(name, planned.connector, planned.route, **planned.options)
    messages: list[ProbedMessage] = []

    def record(topic: str, payload: bytes | None, readings: Sequence[Reading], reason: str) -> None:
        # Skipped messages must leave room for those with readings.
        if len(messages) < (READINGS_MAX if readings else MESSAGES_MAX):
            plain = [_plain(options, reading) for reading in readings[:READINGS_MAX]]
            messages.append(ProbedMessage(topic, None if payload is None else _shown(payload), plain, reason))

    client = f"meshfold-probe-{os.urandom(4).hex()}"
    setup = Setup(name, client, planned.route, is_probe=True, on_message=record)
    items, error = await _first_readings(planned.connector, setup, timeout_s)
    readings = [_plain(options, reading) for reading in items[:READINGS_MAX]]
    warnings = [setup.redact(problem.text) for problem in setup.problems.open()]
    return ProbeResult(name, readings, error, messages, warnings)


def _shown(payload: bytes) -> str:
    text = payload.decode(errors="surrogateescape")[:PAYLOAD_BYTES_MAX]
    return text if "".join(text.split()).isprintable() else f"hex:{payload[:PAYLOAD_BYTES_MAX].hex()}"


async def _first_readings(source: Source, setup: Setup, timeout_s: float) -> tuple[Sequence[Reading], str]:
    is_open = False
    items: list[Reading] = []
    try:
        async with asyncio.timeout(timeout_s):
            await source.open(setup)
            is_open = True
            while not items:
                items += (await source.read()).items
        if source.replays:
            await _read_burst(source, items)
    except Exception as error:  # noqa: BLE001 - each library has errors of its own
        is_quiet = is_open and isinstance(error, TimeoutError)
        what = "no message has yielded a reading" if setup.problems.open() else "nothing has arrived"
        quiet = f"it is connected, but {what} in {timeout_s:g} s"
        return [], quiet if is_quiet else setup.describe(error)
    else:
        return items, ""
    finally:
        with contextlib.suppress(Exception):
            async with asyncio.timeout(CLOSE_S):
                await source.close()


async def _read_burst(source: Source, items: list[Reading]) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(BURST_S):
            while len(items) < READINGS_MAX:
                items += (await source.read()).items


def _plain(options: SourceOptions, reading: Reading) -> ProbedReading:
    if reading.quality != "good":
        return ProbedReading(reading.key, None, None, reading.quality, reading.reason)
    try:
        options.route.encode_value(reading.value)
        time_ns = options.checked_time(reading.time, time.time_ns())
    except MeshfoldError as error:
        return ProbedReading(reading.key, None, None, "refused", str(error))
    return ProbedReading(reading.key, options.route.schema.plain(reading.value), time_ns, "good", "")
