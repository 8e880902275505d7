"""OPC UA against a simulated PLC with the types and the address spaces of real ones."""

import struct
from datetime import UTC, datetime
from typing import Any

import asyncua
import pytest
from asyncua.common import structures104

from connectors.tests.support.direct import declared, opened, outcomes, read_until
from connectors.tests.test_opcua_ids import serving
from meshfold.connectors import OpcUa

pytestmark = pytest.mark.slow

ua: Any = asyncua.ua
types: Any = structures104


class Plc:
    """Each method switches on one quirk. Structures are encoded by hand, as the standard describes."""

    def __init__(self, server: Any, url: str) -> None:
        self._server, self._url = server, url

    async def add(self, name: str, value: Any, kind: Any = None) -> Any:
        variant = value if isinstance(value, ua.Variant) else ua.Variant.from_python(value)
        return await self._server.nodes.objects.add_variable_with_id(
            ua.NodeId(name, 1), ua.QualifiedName(name, 1), variant, datatype=kind and kind.nodeid
        )

    async def structures(self) -> None:
        field, built_in = types.new_struct_field, ua.NodeIds
        mode = await types.new_enum(self._server, 1, "Mode", ["Off", "Auto"])
        self._point, _ = await types.new_struct(
            self._server, 1, "Point", [field("x", built_in.Int16), field("y", built_in.Int16)]
        )
        fields = [
            field("mode", mode.nodeid),
            field("note", built_in.String, optional=True),
            field("celsius", built_in.Double, optional=True),
            field("path", self._point.nodeid, array=True),
        ]
        door, _ = await types.new_struct(self._server, 1, "Door", fields)
        encoding = (await door.read_data_type_definition()).DefaultEncodingId
        body = struct.pack("<Iidihh", 0b10, 1, 37.25, 1, 3, 4)
        for name, data in (("door", body), ("short", body[:-1]), ("long", body + b"\0")):
            await self.add(name, ua.Variant.from_python(ua.ExtensionObject(encoding, Body=data)), door)
        await self.add(
            "opaque", ua.Variant.from_python(ua.ExtensionObject(ua.NodeId(99_999, 1), Body=body)), door
        )
        await self.add("mode", ua.Variant.int32(1), mode)
        await self.add("no_mode", ua.Variant.int32(7), mode)

    async def new_program(self) -> None:
        """The same type id gets another layout."""
        definition = await self._point.read_data_type_definition()
        definition.Fields.reverse()
        await self._point.write_data_type_definition(definition)

    async def built_in_types(self) -> None:
        await self.add("matrix", [[1.5, 2.5], [3.5, 4.5]])
        await self.add("label", ua.LocalizedText("hot"))
        await self.add("since", datetime(2030, 1, 31, tzinfo=UTC))
        await self.add("range", ua.Range(0.0, 9.5))

    async def nested_variables(self) -> None:
        motor = await self.add("motor", 1.5)
        await motor.add_property(1, "serial", "A7")
        limits = ua.Variant.from_python(ua.Range(0.0, 1.0))
        await motor.add_property_with_id(ua.NodeId("limits", 1), ua.QualifiedName("EURange", 0), limits)
        for number in (1, 2):
            await motor.add_variable_with_id(
                ua.NodeId(f"p{number}", 1), ua.QualifiedName("phase", 1), ua.Variant.int64(number)
            )

    async def reset_clock(self) -> None:
        source, server = (datetime(year, 1, 1, tzinfo=UTC) for year in (2000, 2001))
        sample = ua.DataValue(ua.Variant.double(7.5), SourceTimestamp=source, ServerTimestamp=server)
        await self._server.write_attribute_value((await self.add("old", 0.0)).nodeid, sample)

    async def read(self, schema: Any, count: int, **options: Any) -> dict[str | None, Any]:
        async with opened(source := OpcUa(self._url, every="20ms", **options), declared(schema)):
            return outcomes(await read_until(source, lambda items: len(outcomes(items)) >= count))


async def test_browsing_finds_every_variable_and_each_is_right_or_has_bad_quality() -> None:
    async with serving() as (server, url):
        plc = Plc(server, url)
        await plc.structures()
        await plc.built_in_types()
        await plc.nested_variables()
        values = await plc.read("json", 14, browse="i=85")
        for name in ("short", "long", "opaque", "no_mode"):
            assert values.pop(name).startswith("bad: ")
        assert values == {
            "door": {"mode": "Auto", "celsius": 37.25, "path": [{"x": 3, "y": 4}]},
            "mode": "Auto",
            "matrix": [[1.5, 2.5], [3.5, 4.5]],
            "label": "hot",
            "since": "2030-01-31T00:00:00+00:00",
            "range": {"Low": 0.0, "High": 9.5},
            "motor": 1.5,
            "motor/serial": "A7",
            "motor/phase (ns=1;s=p1)": 1,
            "motor/phase (ns=1;s=p2)": 2,
        }
        nodes = {name: f"ns=1;s={name}" for name in ("door", "mode")}
        values = await plc.read("float", 2, nodes=nodes)
        assert values["mode"] == 1 and values["door"].startswith("bad: ")
        await plc.new_program()
        values = await plc.read({"mode": "int", "path": [{"x": "float"}]}, 2, nodes=nodes)
        assert values["door"] == {"mode": 1, "path": [{"x": 4.0}]}
        await plc.reset_clock()
        for timestamp, year in (("source", 2000), ("server", 2001), ("arrival", None)):
            options: Any = {"nodes": {"old": "ns=1;s=old"}, "timestamp": timestamp}
            async with opened(source := OpcUa(url, every="20ms", **options)):
                (reading,) = await read_until(source, len)
            assert (reading.value, getattr(reading.time, "year", None)) == (7.5, year)
