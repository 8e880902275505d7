"""What connectors refuse before they connect."""

import sys
from typing import Any

import pytest

import meshfold.connectors
from meshfold.connectors import (
    FileSource,
    HttpApi,
    HttpSink,
    HttpSource,
    Influx,
    Modbus,
    MqttSource,
    NatsSink,
    Postgres,
    Tls,
)
from meshfold.core.errors import ConfigError
from meshfold_connectors.modbus_blocks import blocks_of
from meshfold_connectors.modbus_tag_list import read_tags


@pytest.mark.parametrize(
    ("kind", "url", "options", "error"),
    [
        (Postgres, "postgresql://plant:sesame@db/plant", {"table": "a"}, "has a password"),
        (Postgres, "postgresql://plant:1/sesame@db/plant", {"table": "a"}, "has a password"),
        (Postgres, "postgresql://plant@db/plant?password=sesame", {"table": "a"}, "has options"),
        (Postgres, "postgresql://plant@db,sesame/plant", {"table": "a"}, "not valid"),
        (Postgres, "postgresql://db", {"table": "a"}, "lacks the user"),
        (Influx, "http://db/write?db=a&p=sesame", {"measurement": "a"}, "options of the URL"),
        (MqttSource, "mqtt://plant:sesame/", {"topics": ["a"]}, "not valid"),
        (MqttSource, "mqtt://broker", {"topics": ["a"], "tls": Tls()}, "write mqtts://"),
        (MqttSource, "mqtt://broker", {"topics": ["a/#", "+/b"]}, "overlap"),
        (MqttSource, "mqtt://broker", {"topics": ["a", "a/#"]}, "overlap"),
        (MqttSource, "mqtt://broker", {"topics": ["a/#/b"]}, "not a topic filter"),
        (
            Modbus,
            "tcp://press",
            {"tags": [{"key": "a", "holding": 0, "type": "float32"}]},
            "byte order",
        ),
        (Modbus, "tcp://press", {"tags": [{"key": "a", "holding": 0}]}, "needs a type"),
        (Modbus, "tcp://press", {"tags": [{"key": "a", "coil": 0}] * 2}, "occurs twice"),
        (MqttSource, "mqtt://broker", {"topics": ["spBv1.0/a/DDATA/#"], "sparkplug": True}, "miss births"),
        (HttpSource, "http://meter", {"headers": {"authorization": "sesame"}}, "cannot contain a login"),
        (HttpSource, "http://meter", {"client_secret": "sesame"}, "do not fit together"),
        (HttpSource, "http://meter?a={cursor}", {"cursor": "last("}, "cursor is not"),
        (HttpSource, "http://meter?a={curser}", {"cursor": "id"}, "a cursor needs both"),
        (HttpSource, "http://meter?a={page}", {}, "a page needs both"),
        (HttpSource, "http://meter?a={poll_time:days}", {}, "not a placeholder"),
        (HttpSource, "http://{cursor}.local/", {"cursor": "id"}, "cannot have a placeholder"),
        (HttpSink, "http://{key}.local/", {}, "cannot have a placeholder"),
        (HttpSink, "http://erp/{key}", {"format": "array"}, "cannot have a placeholder"),
        (FileSource, "logs", {"pattern": "../*"}, "not a pattern"),
        (FileSource, "logs", {"pattern": "*", "delimiter": ";"}, "only CSV"),
        (HttpSink, "http://plant:1/sesame@erp/", {}, "%40"),
        (
            HttpSink,
            "https://erp",
            {"token_url": "http://login", "client_id": "a", "client_secret": "b"},
            "plaintext",
        ),
        (HttpApi, "0.0.0.0:80", {}, "in plaintext"),
        (HttpApi, "127.0.0.1:80", {"token_grace": "31d"}, "grace period"),
        (HttpApi, "0.0.0.0:80", {"insecure": True, "public": ["a/b/c"]}, "give the clients a token"),
    ],
)
def test_wrong_settings_are_refused_without_showing_a_secret(
    kind: Any, url: str, options: Any, error: str
) -> None:
    with pytest.raises(ConfigError, match=error) as raised:
        kind(url, **options)
    assert "sesame" not in str(raised.value)


@pytest.mark.parametrize(
    ("kind", "url", "options"),
    [
        (Postgres, "postgresql://plant@HOST/plant", {"table": "a"}),
        (Influx, "http://plant@HOST:8086/write?db=a&org=ops@example.com", {"measurement": "a"}),
        (MqttSource, "ws://plant@HOST", {"topics": ["a"]}),
        (NatsSink, "nats://plant@HOST", {"subject": "a"}),
        (HttpSource, "http://plant@HOST/users/ops@example.com", {}),
    ],
)
def test_a_password_leaves_the_machine_in_plaintext_only_if_that_is_stated(
    kind: Any, url: str, options: Any
) -> None:
    with pytest.raises(ConfigError, match="db.* in plaintext.*insecure"):
        kind(url.replace("HOST", "db"), password="sesame", **options)
    for host, insecure in (("db", True), ("localhost", False), ("[::1]", False)):
        assert kind(url.replace("HOST", host), password="sesame", insecure=insecure, **options).reaches


def test_a_missing_library_names_the_extra_that_installs_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "meshfold_connectors.postgres")
    monkeypatch.setitem(sys.modules, "asyncpg", None)
    with pytest.raises(ConfigError, match=r"needs asyncpg.*with the extra `postgres`"):
        _ = meshfold.connectors.Postgres


def test_neighbours_share_a_request_and_a_hole_is_never_read() -> None:
    addresses = [*range(0, 140, 2), 141]
    tags = read_tags([{"key": str(at), "holding": at, "type": "int32", "order": "ABCD"} for at in addresses])
    assert [(block.address, block.size) for block in blocks_of(tags.values())] == [
        (0, 124),
        (124, 16),
        (141, 2),
    ]
