"""The ids of OPC UA nodes, against the server of asyncua."""

import contextlib
import uuid
from collections.abc import AsyncGenerator
from types import SimpleNamespace
from typing import Any

import pytest
from asyncua import ua
from asyncua.server.server import Server

from connectors.tests.support.direct import opened, read_until
from meshfold.connectors import OpcUa, Reading
from meshfold.core.errors import ConfigError, Rejected
from meshfold_connectors.opcua_ids import NodeName

pytestmark = pytest.mark.slow

GUID = "09087e75-8e5e-499b-954f-f2a9603db28a"


@pytest.mark.parametrize(
    ("text", "namespace", "identifier"),
    [
        ("i=2267", 0, 2267),
        ("ns=2;s=a;b=c", 2, "a;b=c"),
        ("nsu=urn:a%3Bb;s=7", "urn:a;b", "7"),
        (f"svr=0;nsu=http://press.local/?a=b;g={GUID}", "http://press.local/?a=b", uuid.UUID(GUID)),
        ("ns=1;b=AQI=", 1, b"\x01\x02"),
    ],
)
def test_the_standard_forms_are_read(text: str, namespace: int | str, identifier: object) -> None:
    assert NodeName.parse(text, "nodes") == (namespace, identifier)


@pytest.mark.parametrize(
    "text",
    [
        *("srv=1;ns=2;i=7", "svr=1;i=7", "svu=urn:other;i=7", "ns=2;i=7;srv=1"),
        *("NS=2;i=7", "n=2;i=7", "nsuri=urn:press;i=7", "nsu=;i=7", "ns=2;nsu=urn:press;i=7"),
        *("ns=2;ns=3;i=7", "ns=2;i=7;i=8", "i=7;nsu=urn:press", "ns=-1;i=7", "ns=65536;i=7"),
        *("ns=2;i=4294967296", "ns=2;i=1_0", "ns=2;b=A Q I=", "ns=2;g=7", "ns=2;s=", "Load"),
    ],
)
@pytest.mark.parametrize("parameter", ["nodes", "writable", "browse"])
def test_an_id_that_could_reach_another_node_is_refused(text: str, parameter: str) -> None:
    settings: Any = {parameter: text if parameter == "browse" else {"load": text}}
    with pytest.raises(ConfigError, match="another server" if "v" in text else "not the id") as caught:
        OpcUa("opc.tcp://press.local", **settings)
    assert caught.value.fields["item"] == parameter


def test_browsing_follows_a_uri_and_leaves_out_other_servers() -> None:
    target = {"Identifier": 7, "NamespaceIndex": 0, "NamespaceUri": "urn:press"}
    assert NodeName.of_reference(SimpleNamespace(**target, ServerIndex=0)) == ("urn:press", 7)
    assert NodeName.of_reference(SimpleNamespace(**target, ServerIndex=1)) is None


@contextlib.asynccontextmanager
async def serving() -> AsyncGenerator[tuple[Any, str]]:
    server: Any = Server()
    await server.init()
    server.set_endpoint("opc.tcp://127.0.0.1:0")
    async with server:
        yield server, f"opc.tcp://127.0.0.1:{server.bserver.port}"


async def add_machine(server: Any, uri: str, load: float) -> Any:
    """Add a namespace with a folder and a variable. Number 2267 is also a variable of namespace 0."""
    index = await server.register_namespace(uri)
    folder = await server.nodes.objects.add_folder_with_id(
        ua.NodeId(1, index), ua.QualifiedName("Machine", index)
    )
    variable = await folder.add_variable_with_id(
        ua.NodeId(2267, index), ua.QualifiedName("Load", index), ua.Variant.double(load)
    )
    await variable.set_writable()
    return variable


async def newest(source: OpcUa, *keys: str) -> dict[str | None, Reading]:
    items = await read_until(source, lambda items: {item.key for item in items} >= set(keys))
    return {item.key: item for item in items}


async def test_a_namespace_uri_is_resolved_at_each_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshfold_connectors.opcua.RESUBSCRIBE_S", 0.0)
    async with serving() as (server, url):
        first = await add_machine(server, "urn:press", 12.5)
        second = await add_machine(server, "urn:oven", 200.0)
        writable = {"press": "nsu=urn:press;i=2267", "saw": "nsu=urn:saw;i=2267"}
        source = OpcUa(url, writable=writable, browse="nsu=urn:press;i=1", every="50ms")
        async with opened(source):
            found = await newest(source, "press", "saw", "Load")
            assert (found["press"].value, found["Load"].value) == (12.5, 12.5)
            assert (found["saw"].quality, found["saw"].reason) == (
                "bad",
                "the server has no namespace urn:saw",
            )
            assert await source.write("press", 13.0) == 13.0
            with pytest.raises(Rejected, match="no namespace urn:saw"):
                await source.write("saw", 1.0)
            await add_machine(server, "urn:saw", 3.0)
            await read_until(source, lambda items: ("saw", 3.0) in [(own.key, own.value) for own in items])

        # As after a restart of the server, in which the namespaces were loaded in another order.
        *own, press, oven, saw = await server.get_namespace_array()
        await server.nodes.namespace_array.write_value([*own, oven, press, saw])
        async with opened(source):
            found = await newest(source, "press", "Load")
            assert (found["press"].value, found["Load"].value) == (200.0, 200.0)
            await source.write("press", 201.0)
        assert (await first.read_value(), await second.read_value()) == (13.0, 201.0)

        with pytest.raises(ConfigError, match="no namespace urn:lathe"):
            async with opened(OpcUa(url, browse="nsu=urn:lathe;i=1")):
                pass
