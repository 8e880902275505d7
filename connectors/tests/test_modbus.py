"""Modbus against a device on libmodbus."""

import asyncio
import contextlib
import math
import os
import pty
import ssl
import tty
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from pymodbus.framer import FramerRTU

from connectors.tests.support.certificates import Certificates
from connectors.tests.support.direct import opened
from connectors.tests.support.real_peers import ModbusDevice, modbus_program
from meshfold.connectors import Modbus, Source, Tls
from meshfold.connectors.conformance import SourceConformance
from meshfold.core import Schema, WriteBinding
from meshfold.core.errors import ConfigError, Rejected
from meshfold_connectors.conformance.harness import NUMBERS, WAIT_S, Harness, until

pytestmark = pytest.mark.slow

LOAD = {"key": "load", "holding": 0, "type": "float32", "order": "ABCD"}
LIMIT = {"key": "limit", "holding": 10, "type": "int16", "scale": 0.5, "writable": True}


class Press(ModbusDevice):
    is_polled = True

    def connector(self) -> Callable[[], Source]:
        other = LOAD | {"key": "other", "holding": 2}
        return partial(Modbus, self.url, tags=[other, LOAD | {"holding": 4}], every="50ms", timeout="2s")

    async def send(self, numbers: Sequence[int]) -> None:
        self.set_float(4, numbers[-1])

    async def send_bad(self) -> None:
        self.set_float(2, math.nan)


@pytest.fixture
def peer() -> Iterator[Press]:
    yield from Press.fixture()


class TestSource(SourceConformance):
    pass


async def polled(source: Modbus) -> dict[str | None, Any]:
    items = (await source.read()).items
    return {item.key: item.value if item.quality == "good" else item.reason for item in items}


async def test_each_order_of_bytes_gives_the_same_float(peer: Press, tmp_path: Path) -> None:
    await peer.start()
    rows = [
        f"{order},{2 * place},,float32,{order}"
        for place, order in enumerate(("ABCD", "CDAB", "BADC", "DCBA"))
    ]
    (tmp_path / "tags.csv").write_text("\n".join(["key,input,discrete,type,order", *rows, "door,,3,,"]))
    source = Modbus(peer.url, tags=tmp_path / "tags.csv")
    async with opened(source):
        assert await polled(source) == {"ABCD": 871.5, "CDAB": 871.5, "BADC": 871.5, "DCBA": 871.5, "door": 1}


async def test_a_dead_unit_and_a_wrong_address_spoil_only_their_own_tags(peer: Press) -> None:
    await peer.start()
    tags = [LOAD, LOAD | {"key": "dead", "unit": 9}, LOAD | {"key": "far", "unit": 10}]
    tags += [{"key": f"r{address}", "holding": address, "type": "uint16"} for address in (31, 32)]
    source = Modbus(peer.url, tags=tags, every="10ms")
    async with opened(source):
        for _ in range(2):
            assert await polled(source) == {
                "load": 0.0,
                "far": 0.0,
                "r31": 0,
                "r32": "unit 1 responded with exception 2: illegal data address",
                "dead": "unit 9 does not respond",
            }


async def test_the_polls_continue_while_readings_accumulate(
    peer: Press, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_connectors.modbus.READ_MAX", 5)
    await peer.start()
    source = Modbus(peer.url, tags=[LOAD], every="1ms")
    async with opened(source):
        await source.collect(3600)
        assert source.holds_readings
        assert len({item.time for item in (await source.read()).items}) == 5


async def test_a_setpoint_is_written_once_and_never_late(peer: Press, bench: Harness) -> None:
    setpoint = WriteBinding.logical("gateway", "line", "setpoint", schema=Schema.float(), acknowledged=True)
    await peer.start()
    async with bench.mesh.node("gateway") as node:
        run = node.source("press", Modbus(peer.url, tags=[LOAD, LIMIT]), into=NUMBERS, setpoints=setpoint)
        await run.ready(WAIT_S)
        request = partial(node.request, setpoint.request, timeout=WAIT_S)
        answer = await request(21.3, key="limit")
        assert (answer.state, answer.value, peer.register(10)) == ("acknowledged", 21.5, 43)
        for value, key in ((1.0, "load"), (1e9, "limit"), (math.nan, "limit"), (1.0, None)):
            assert (await request(value, key=key)).state == "refused"
        peer.kill()
        await until(lambda: run.counters["failures"])
        assert (await request(50.0, key="limit")).state == "refused"
        await peer.start()
        published = run.counters["published"]
        await until(lambda: run.counters["published"] > published + 2)
        assert peer.register(10) == 0


async def test_rtu_on_a_serial_line() -> None:
    loop = asyncio.get_running_loop()
    (near, ours), (far, theirs) = pty.openpty(), pty.openpty()
    for end, other in ((near, far), (far, near)):
        tty.setraw(end)
        loop.add_reader(end, partial(lambda end, other: os.write(other, os.read(end, 256)), end, other))
    device = await asyncio.create_subprocess_exec(
        modbus_program(), os.ttyname(theirs), stdout=asyncio.subprocess.PIPE
    )
    try:
        assert device.stdout is not None and await device.stdout.readline()
        pump = {"key": "pump", "coil": 1, "writable": True}
        wide = {"key": "wide", "holding": 4, "type": "float64", "order": "CDAB", "writable": True}
        tags = [{"key": "load", "input": 2, "type": "float32", "order": "CDAB"}, pump, wide]
        source = Modbus(f"rtu://{os.ttyname(ours)}", tags=tags, parity="N", timeout="30s")
        async with opened(source):
            assert (await source.write("pump", 1.0), await source.write("wide", 0.1)) == (1, 0.1)
            with pytest.raises(Rejected):
                await source.write("pump", 2.0)
            assert await polled(source) == {"load": 871.5, "pump": 1, "wide": 0.1}
            make = partial(Modbus, f"rtu://{os.ttyname(ours)}", tags=[pump], parity="N", timeout="30s")
            async with opened(other := make(every="1ms")):
                values = await asyncio.gather(polled(other), source.write("wide", 0.2), polled(other))
                assert values == [{"pump": 1}, 0.2, {"pump": 1}]
            with pytest.raises(ConfigError, match="other settings"):
                async with opened(make(baud=9600)):
                    pass
            assert await source.write("pump", 0.0) == 0
    finally:
        device.kill()
        await device.communicate()
        for descriptor in (near, far, ours, theirs):
            loop.remove_reader(descriptor)
            os.close(descriptor)


@contextlib.asynccontextmanager
async def unit_with_a_late_answer(late_address: int) -> AsyncGenerator[Modbus]:
    """Each register holds its address. The first answer for one of them comes only after the next request."""
    loop = asyncio.get_running_loop()
    theirs, ours = pty.openpty()
    tty.setraw(ours)
    late = {late_address}
    answers: list[bytes] = []

    def answer() -> None:
        request = os.read(theirs, 8)
        is_read = request[1] == 3
        frame = request[:2] + b"\x02" + request[2:4] if is_read else request[:6]
        answers.append(frame + FramerRTU.compute_CRC(frame).to_bytes(2))
        if is_read and request[3] in late:
            late.clear()
        else:
            os.write(theirs, answers.pop(0))

    loop.add_reader(theirs, answer)
    tags = [{"key": f"r{at}", "holding": at, "type": "uint16", "writable": True} for at in (10, 20, 30)]
    try:
        yield Modbus(f"rtu://{os.ttyname(ours)}", tags=tags, parity="N")
    finally:
        loop.remove_reader(theirs)
        os.close(theirs)
        os.close(ours)


async def test_a_late_rtu_answer_is_no_value_of_another_tag_in_the_next_connection() -> None:
    async with unit_with_a_late_answer(30) as source:
        async with opened(source):
            values = await polled(source)
            assert "ignores this request" in values.pop("r30") and values == {"r10": 10, "r20": 20}
        async with opened(source):
            with pytest.raises(ConnectionError, match="no unit"):
                await source.read()


async def test_a_late_rtu_answer_is_not_read_back_for_a_setpoint() -> None:
    async with unit_with_a_late_answer(10) as source, opened(source):
        results = await asyncio.gather(source.write("r30", 30), source.read(), return_exceptions=True)
        assert results[0] == 30


@pytest.mark.peers
async def test_tls_through_a_proxy_that_wants_a_certificate(peer: Press, certificates: Certificates) -> None:
    """libmodbus has no TLS. Modbus over TLS has the same frames as over TCP."""

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answers, requests = await asyncio.open_connection("127.0.0.1", peer.port)
        requests.write(await reader.read(256))
        writer.write(await answers.read(256))
        requests.close()
        await asyncio.gather(reader.read(), return_exceptions=True)
        writer.close()

    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=certificates.ca)
    context.load_cert_chain(str(certificates.server.cert), str(certificates.server.key))
    context.verify_mode = ssl.CERT_REQUIRED
    await peer.start()
    peer.set_float(0, 2.5)
    async with await asyncio.start_server(forward, "127.0.0.1", 0, ssl=context) as proxy:
        url = f"tls://127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        source = Modbus(url, tags=[LOAD], tls=certificates.client, timeout="10s")
        async with opened(source):
            assert await polled(source) == {"load": 2.5}
        with pytest.raises(ConnectionError):
            async with opened(Modbus(url, tags=[LOAD], tls=Tls())):
                pass
