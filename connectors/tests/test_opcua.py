"""OPC UA against node-opcua."""

import json
import os
import socket
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from connectors.tests.support.certificates import Certificates
from connectors.tests.support.direct import opened, read_until
from connectors.tests.support.origins import check_slower_origin
from connectors.tests.support.real_peers import Server, program
from meshfold.connectors import OpcUa, Reading, Source, Tls
from meshfold.connectors.conformance import SourceConformance
from meshfold.core.errors import Rejected
from meshfold_connectors.conformance.harness import Harness

pytestmark = pytest.mark.peers

NODES = {"other": "ns=1;s=other", "load": "ns=1;s=load"}


class Machine(Server):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.command = [
            program("node"),
            str(Path(__file__).parent / "support/opcua_server.js"),
            str(self.port),
        ]
        self.url = f"opc.tcp://127.0.0.1:{self.port}"
        self._commands, self._input = socket.socketpair()
        self.options |= {"stdin": self._input, "env": os.environ | {"HOME": str(folder)}}

    def __del__(self) -> None:
        self._commands.close()
        self._input.close()

    def use_smallest_limits(self) -> None:
        self.options["env"]["NODES_PER_CALL"] = "1"

    def tell(self, **command: object) -> None:
        self._commands.sendall(json.dumps(command).encode() + b"\n")

    def connector(self) -> Callable[[], Source]:
        return partial(OpcUa, self.url, nodes=NODES, every="50ms")

    async def send(self, numbers: Sequence[int]) -> None:
        self.tell(name="load", value=numbers[-1])

    async def send_bad(self) -> None:
        self.tell(name="other", value=5, status="BadSensorFailure")


@pytest.fixture
def peer() -> Iterator[Machine]:
    yield from Machine.fixture()


class TestSource(SourceConformance):
    pass


async def next_of(source: Source, key: str, wanted: Callable[[Reading], object] = bool) -> Reading:
    items = await read_until(source, lambda items: any(item.key == key and wanted(item) for item in items))
    return next(item for item in items if item.key == key and wanted(item))


async def test_status_codes_times_unknown_nodes_writes_and_a_dead_subscription(peer: Machine) -> None:
    await peer.start()
    source = OpcUa(
        peer.url,
        nodes={"new": "ns=1;s=new"},
        browse="ns=1;s=line",
        writable={"limit": "ns=1;s=limit"},
        every="50ms",
    )
    async with opened(source):
        assert (await next_of(source, "new")).reason == "BadNodeIdUnknown"
        peer.tell(name="new", value=3)
        assert (await next_of(source, "new", lambda item: item.quality == "good")).value == 3

        peer.tell(name="load", value=7, status="GoodClamped", time="2020-01-31T08:00:00Z")
        reading = await next_of(source, "press/load", lambda item: item.value == 7)
        assert (reading.quality, reading.time) == ("good", datetime(2020, 1, 31, 8, tzinfo=UTC))
        for status, quality in (("UncertainLastUsableValue", "uncertain"), ("BadSensorFailure", "bad")):
            peer.tell(name="load", value=7, status=status)
            reading = await next_of(source, "press/load")
            assert (reading.quality, reading.reason, reading.value) == (quality, status, None)

        assert await source.write("limit", 12.0) == 12
        for key, value in (("limit", 1.5), ("limit", 40_000), ("press/load", 1)):
            with pytest.raises(Rejected):
                await source.write(key, value)

        peer.tell(mute=True)
        with pytest.raises(ConnectionError, match="its subscription sends nothing"):
            await read_until(source, lambda _: False)


async def test_encryption_with_a_pinned_certificate_and_a_login(
    peer: Machine, certificates: Certificates
) -> None:
    server = certificates.self_signed("server")
    peer.command += [str(server.cert), str(server.key)]
    await peer.start()
    client = certificates.self_signed("client")
    make: Any = partial(OpcUa, peer.url.replace("//", "//gateway@"), nodes=NODES)
    tls = Tls(server.cert, client.cert, client.key)
    async with opened(source := make(password="sesame", tls=tls)):
        assert (await next_of(source, "load")).value == 0
    for source in (
        make(password="wrong", tls=tls),
        make(password="sesame", tls=Tls(client.cert, client.cert, client.key)),
    ):
        with pytest.raises(Exception, match="Bad|ertificate|onnection"):
            async with opened(source):
                pass


async def test_a_total_waits_for_the_slower_variable(peer: Machine, bench: Harness) -> None:
    async def send(variable: int, value: int, time_ms: int) -> None:
        peer.tell(name=list(NODES)[variable], value=value, time=time_ms)

    await peer.start()
    await check_slower_origin(bench, peer.connector()(), send)
