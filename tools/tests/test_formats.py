"""Every record goes through the codec, and no shape changes without a new format level."""

import re
from fnmatch import fnmatch
from pathlib import Path
from typing import Annotated, Any

import msgspec
import pytest

from meshfold_core.record_codec import NEWEST_LEVEL, Codec, EarlierShape, VersionedCodec
from tools import formats

SERIALIZERS = {
    "msgpack": r"\bmsgpack\.\w|\.msgpack\b|import .*\bmsgpack\b",
    "json": r"\bjson\.(dumps?|loads?|(en|de)code|(En|De)coder)\b|\bjson (import|as) ",
    "pickle": r"(import|from) (pickle|marshal|shelve)\b",
}
#: The modules that may use a serializer directly, and why their data is not a record of Meshfold.
EXEMPT = {
    "msgpack": {
        "core.record_codec core.formats": "the codec, and the version check that precedes it",
        "core.schema.tensor_codec": "the values of users, which have schemas",
        "core.kernel.initial_events": "the input of a hash",
    },
    "json": {
        "core.record_codec": "the codec",
        "mesh.rules.gateway_schemas": "reads the gateway files of users",
        "core.schema.* core.history.layout core.history.differences": "values of users",
        "actors.runtime.inbox core.query.handlers mesh.*.value_preview": "values of users",
        "core.operators.engine_spec core.operators.operator core.operators.views": "stays in the process",
        "core.operators.stage": "stays in the process",
        "core.operators.stage_shapes core.operators.value_flow": "describes the program of a user",
        "actors.runtime.state_shape": "describes the program of a user",
        "connectors.http_template connectors.influx_points connectors.opcua": "the formats of other systems",
        "core.history.table core.history.text_files": "exports for other tools",
        "actors.templates.* core.flow.mailbox": "values of users",
        "actors.files.* actors.reflow.* core.manifest.*": "documented files of users",
        "mesh.member.config.settings": "a documented environment variable",
        "mesh.consumers.partitions.keys mesh.voter.grants.rule_handlers": "the input of a hash",
        "mesh.protocol.gateways": "the input of a hash",
        "connectors.gateway.variables": "values of users",
        "mesh.node.introspection.route_tables mesh.voter.members.contact_handlers": "measures a size",
        "mesh.voter.store.*.schemas": "checks that a schema is canonical JSON",
        "mesh.transport.* mesh.durable.client.jetstream mesh.*.jetstream.stream": "the protocol of NATS",
        "mesh.telemetry.broker_hops mesh.member.config.nats_login mesh.sites.*.listener": "formats of NATS",
        "ops.deploy.store_backup": "the protocol of NATS",
        "connectors.postgres connectors.decoder connectors.messages": "the formats of other systems",
        "connectors.http_client connectors.influx_deletes connectors.sparkplug_host": "other systems",
        "connectors.tables.rows connectors.modbus_tag_list": "the rows of users' files",
        "connectors.avro_schema connectors.schema_registry": "the formats of other systems",
        "connectors.api.*": "the HTTP API, which its OpenAPI document describes",
        "ops.*": "output for users and browsers, and the formats of other systems",
    },
    "pickle": {
        "actors.runtime.child actors.runtime.processes": "pipes to children of the same release",
        "connectors.conformance.*": "pipes to children of the same release",
    },
}


def test_the_shapes_equal_the_recorded_ones() -> None:
    assert not [
        *formats.differences(formats.COMPATIBILITY, formats.codecs(), formats.layout_shapes(), NEWEST_LEVEL)
    ]


@pytest.mark.parametrize("serializer", SERIALIZERS)
def test_no_module_bypasses_the_codec(serializer: str) -> None:
    patterns = [f"meshfold_{name}" for names in EXEMPT[serializer] for name in names.split()]
    users = [
        module for module, source in formats.sources().items() if re.search(SERIALIZERS[serializer], source)
    ]
    bypassing = [module for module in users if not any(fnmatch(module, pattern) for pattern in patterns)]
    assert not bypassing, f"declare a `meshfold_core.record_codec.Codec` in {bypassing}"
    assert not [pattern for pattern in patterns if not any(fnmatch(module, pattern) for module in users)]


def test_every_codec_and_call_is_a_constant_so_that_its_shape_is_recorded() -> None:
    titles = {"Codec": "{}", "Call": "call.{}.request", "SiteCall": "site_call.{}.request"}
    pattern = re.compile(r'\b(?:Versioned)?(Codec|Call|SiteCall)(?:\[.*\])?\(\s*"([\w.]+)"')
    declared = {
        titles[kind].format(name)
        for source in formats.sources().values()
        for kind, name in pattern.findall(source)
    }
    assert len(declared) > 150
    assert not declared - formats.codecs().keys()


def nested(*fields: Any, **options: Any) -> Any:
    return msgspec.defstruct("Outer", [("inner", msgspec.defstruct("Inner", fields, **options))])


@pytest.mark.parametrize(
    "changed",
    [
        nested(("hops", int, 0), ("more", int, 0)),
        nested(("renamed", int, 0)),
        nested(("hops", int, 1)),
        nested(("hops", int | None, 0)),
        nested(("hops", Annotated[int, msgspec.Meta(le=9)], 0)),
        nested(("hops", int, 0), array_like=True),
    ],
)
def test_a_released_shape_changes_only_with_a_new_level(tmp_path: Path, changed: Any) -> None:
    def recorded(codec: VersionedCodec[Any], newest: int) -> str:
        formats.record(tmp_path, {"a": codec}, {}, newest)
        return "".join(formats.differences(tmp_path, {"a": codec}, {}, newest))

    original = nested(("hops", int, 0))
    assert not recorded(Codec("a", changed), 3)
    assert not recorded(Codec("a", original), 3)
    (tmp_path / "1.0.0").mkdir()
    (tmp_path / "1.0.0" / formats.LEVEL_FILE).write_text("3\n")
    assert "needs a new level" in recorded(Codec("a", changed), 3)
    assert "differs from format level 3" in recorded(VersionedCodec("a", changed, since=4), 4)
    versioned = VersionedCodec[Any]("a", changed, since=4, earlier=[EarlierShape(3, original)])
    assert "raise NEWEST_LEVEL" in recorded(versioned, 3)
    assert not recorded(versioned, 4)


def test_equal_bounds_of_a_float_give_the_same_shape() -> None:
    whole, fractional = (
        list(formats._lines("seconds", msgspec.inspect.FloatType(le=bound))) for bound in (60, 60.0)
    )
    assert whole == fractional
