"""A gateway file is rejected if what a sink writes can return to it through a source."""

import itertools
from pathlib import Path

import pytest
from paho.mqtt.client import topic_matches_sub

from meshfold.actors import Effects
from meshfold.connectors import MqttSink, MqttSource
from meshfold_connectors.gateway.plan import GatewayEnvironment, Plan

FILE = """format = "meshfold-network/1"
name = "line"
connections = [{ source = "raw", sink = "double.in" }, { source = "double.out", sink = "doubled" }]
routes.raw = { address = "gateway/line/raw", schema = "float" }
routes.doubled = { address = "gateway/line/doubled", schema = "float" }
routes.other = { address = "gateway/line/other", schema = "float" }
routes.refused = { address = "gateway/line/raw-refused", schema = "refused" }
routes.fleet = { address = "{node}/line/doubled", schema = "float" }
routes.remote = { address = "gateway/line/doubled@north", schema = "float" }
actors.double = { use = "compute", config.expression = "value * 2" }
"""
_SETTINGS = {
    "mqtt": ('topics = ["{}"]', 'topic = "{}"'),
    "kafka": ('topics = ["{}"]', 'topic = "{}"'),
    "nats": ('subject = "{}"', 'subject = "{}"'),
    "http": ('every = "1s"', 'method = "PUT"'),
}


def entry(target: str, *, is_sink: bool) -> str:
    url, _, topic = target.partition(" ")
    use = url.partition(":")[0].replace("mqtts", "mqtt")
    return f'use = "{use}", config = {{ url = "{url}", {_SETTINGS[use][is_sink].format(topic)} }}'


def source(target: str, into: str = "raw", name: str = "plant") -> str:
    return f'sources.{name} = {{ into = "{into}", {entry(target, is_sink=False)} }}\n'


def sink(target: str, of: str = "doubled", name: str = "back", more: str = "") -> str:
    return f'sinks.{name} = {{ of = "{of}", {entry(target, is_sink=True)}{more} }}\n'


def errors_of(*entries: str) -> str:
    environment = GatewayEnvironment(Effects(), enforces=False)
    errors = Plan(Path("line.toml"), (FILE + "".join(entries)).encode(), environment).errors
    assert all("loop" in str(error) for error in errors), errors
    return "\n".join(map(str, errors))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reads", "writes", "is_loop"),
    [
        ("nats://a plant.>", "nats://a plant.doubled", True),
        ("nats://a plant.>", "nats://a plant", False),
        ("nats://a plant.*", "nats://a plant.a.doubled", False),
        ("nats://a *.load", "nats://A.:4222 {key}", True),
        ("nats://a plant.>", "nats://a results.{key}", False),
        ("nats://a plant.>", "nats://a:4223 plant.doubled", False),
        ("nats://localhost plant.>", "nats://other.local plant.doubled", False),
        ("nats://localhost plant.>", "nats://[::1] plant.doubled", True),
        ("mqtt://127.0.0.1 plant/#", "mqtt://localhost plant", True),
        ("mqtt://a $share/all/plant/+", "mqtts://a plant/{key}", True),
        ("mqtt://a plant/+/load", "mqtt://a plant/{key}/doubled", False),
        ("mqtt://a:9 plant", "nats://a:9 plant", False),
        ("kafka://a plant", "kafka://a plant", True),
        ("kafka://a plant", "kafka://a plant.doubled", False),
        ("http://a/rows?limit=5", "http://a/rows", True),
        ("http://a/rows", "http://a/results/{key}", False),
    ],
)
def test_a_sink_that_its_own_source_reads_is_rejected(reads: str, writes: str, is_loop: bool) -> None:
    assert bool(errors_of(source(reads), sink(writes))) == is_loop


def test_the_error_shows_the_loop_and_how_to_allow_it() -> None:
    reading = source("nats://a plant.>")
    error = errors_of(reading, sink("nats://a plant.doubled"))
    assert (
        "sinks.back -> sources.plant -> routes.raw -> actors.double -> routes.doubled -> sinks.back" in error
    )
    assert "plant.doubled" in error and "allow_loop = true" in error
    assert not errors_of(reading, sink("nats://a plant.doubled", more=", allow_loop = true"))


@pytest.mark.parametrize(
    ("of", "is_loop"),
    [("raw", True), ("refused", True), ("fleet", True), ("other", False), ("remote", False)],
)
def test_only_what_the_source_causes_is_a_loop(of: str, is_loop: bool) -> None:
    assert bool(errors_of(source("mqtt://a #"), sink("mqtt://a out", of))) == is_loop


def test_a_loop_through_a_second_server_is_rejected() -> None:
    there = source("mqtt://a #") + sink("nats://b in")
    back = source("nats://b >", "other", "second")
    assert not errors_of(there, back)
    assert "sources.second" in errors_of(there, back, sink("mqtt://a out", "other", "again"))


def test_no_topic_that_a_key_can_produce_is_overlooked() -> None:
    def paths(levels: list[str]) -> list[str]:
        return ["/".join(path) for size in (1, 2, 3) for path in itertools.product(levels, repeat=size)]

    keys = paths(["", "a", "b", "ab"])
    filters = [*paths(["a", "ab", "+"]), "#", "a/#", "+/ab/#"]
    subscriptions = {text: MqttSource("mqtt://a", topics=[text]).topic_filters for text in filters}
    for template in (
        "a",
        "a/ab",
        "{key}",
        "a/{key}",
        "{key}/a",
        "a{key}",
        "{key}b/a",
        "b/{key}",
        "a/a{key}b",
    ):
        publication = MqttSink("mqtt://a", topic=template).publication
        for text, (subscription,) in subscriptions.items():
            can_match = any(topic_matches_sub(text, template.format(key=key)) for key in keys)
            assert subscription.receives(publication) == can_match, (template, text)
