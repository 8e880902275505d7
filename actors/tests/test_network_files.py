"""Network files, warnings and diagrams."""

import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshfold.actors import Actor, DeadLetter, In, Network, Out, Retry, Tick, template
from meshfold.core import Graph, Schema
from meshfold.core.errors import MeshfoldError, WiringError
from meshfold_actors.files.document import read_network, write_network
from meshfold_actors.spec import ActorSpec, NetworkSpec
from meshfold_core.model.policy import FlowPolicy

HEAD = 'format = "meshfold-network/1"\nname = "desk"\n'


@dataclass
class Order:
    amount: int


class Price(Actor):
    order = In(Order)
    out = Out(float)

    @dataclass
    class Config:
        fee: float = 0.0

    @dataclass
    class State:
        seen: list[int] = field(default_factory=list)

    def run(self, tick: Tick[Any]) -> None:
        tick.done(out=tick[self.order].amount + self.config.fee)


def desk() -> Network:
    """Return a network with everything that a file can contain."""
    graph = Graph()
    inner = Network(graph, "scale")
    net = Network(graph, "desk")
    inner.add("times", template("multiply", b=1.0))
    inner.expose("In", "times.a")
    inner.expose("Out", "times.out")
    inner.parameter("factor", "times.b")
    inner.publish("In", 0.5)
    net.add(
        "price",
        Price,
        config={"fee": 0.5},
        run="thread",
        deadline=60.0,
        on_failure=Retry(3, then=DeadLetter()),
        on="hub",
    )
    net.add("tax", inner, config={"factor": 2.0})
    net.add("log <1>", template("pass"))
    net.add("raw", template("pass"), types={"in": bytes})
    net.add("lonely", template("pass"), types={"in": Schema.float("°C")})
    net.expose("orders", "price.order")
    net.expose("total", "tax.Out")
    net.connect("price.out", "tax.In")
    net.connect("total", "log <1>.in", flow=FlowPolicy(overflow="drop_oldest"))
    net.group("money", ["price", "tax"])
    net.note("", '<script>"\0')
    net.properties["owner"] = {"shift": None}
    net.publish("orders", Order(10))
    net.publish("raw.in", b"\xff")
    return net


@pytest.mark.parametrize("suffix", ["toml", "json"])
@pytest.mark.covers("R31")
def test_a_network_survives_a_round_trip(tmp_path: Path, suffix: str) -> None:
    first = tmp_path / f"first.{suffix}"
    second = tmp_path / f"second.{suffix}"
    desk().save(first)
    loaded = Network.load(first, actors={"Price": Price})
    assert loaded.describe() == desk().describe()
    loaded.save(second)
    assert first.read_bytes() == second.read_bytes()


KEYS = st.text(max_size=5) | st.sampled_from(["$null", "$bytes", "$table", "$float"])
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**63) | st.floats() | st.text() | st.binary(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=3),
    max_leaves=8,
)


@pytest.mark.slow
@settings(max_examples=150, deadline=None, derandomize=True)
@given(KEYS, st.dictionaries(KEYS, VALUES, max_size=3), st.sampled_from(["toml", "json"]))
@pytest.mark.covers("R31")
def test_any_plain_setting_keeps_its_value_type_and_order(
    name: str, config: dict[str, Any], syntax: Any
) -> None:
    spec = NetworkSpec(name="n", actors={name: ActorSpec(use="x", config=config)}, properties=config)
    assert repr(read_network(write_network(spec, syntax, lambda _: Schema.int()), syntax, "n")) == repr(spec)


@pytest.mark.covers("R32")
def test_a_loaded_network_runs(tmp_path: Path) -> None:
    """In reflow, running a loaded graph aborts the process."""
    desk().save(tmp_path / "desk.toml")
    with Network.load(tmp_path / "desk.toml", actors={"Price": Price}) as net:
        totals = net.graph.stream(net.route("total"))
        net.start()
        assert net.drain(60)
        assert sorted(event.value for event in totals.blocking(0)) == [1.0, 21.0]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "format is missing"),
        (HEAD.replace("/1", "/2"), "meshfold-network/2"),
        (HEAD + "x = = 1\n", "line 3"),
        (HEAD + "conections = []", "did you mean connections"),
        (HEAD + 'actors.a = { use = "pass", confg = {} }', "actors.a: unknown key 'confg'"),
        (HEAD + 'actors.a = { use = "pass", workers = "2" }', "actors.a: .*workers"),
        (HEAD + 'actors.a = { use = "pass", on_failure = { kind = "retry", times = -1 } }', "actors.a"),
        (HEAD + 'actors.a.use = "multipy"', "actors.a: .*did you mean multiply"),
        (HEAD + 'actors.a.use = "antigravity:fly"', "no template or actor"),
        (HEAD + 'actors.a.network = { name = "x", actors.b.use = "?" }', "actors.a.network.actors.b"),
        (HEAD + 'connections = [{ source = "a.out", sink = "b.in" }]', r"connections\[0\]: there is no port"),
        (HEAD + 'connections = [{ source = "a", sink = "b", flow.overflo = "x" }]', "did you mean overflow"),
        (HEAD + 'actors.a.use = "Price"\ninitial = [{ port = "a.order", value = 1 }]', r"initial\[0\]"),
        (HEAD + "properties.x = 2020-01-01", "properties.x is a date"),
        (HEAD + "x = " + "[" * 100_000, "deep"),
        (HEAD + "x." * 100_000 + "x = 1", "deep"),
    ],
    ids=lambda text: text.removeprefix(HEAD)[:30],
)
@pytest.mark.covers("R31")
def test_a_wrong_file_is_refused_with_its_location(tmp_path: Path, text: str, said: str) -> None:
    (tmp_path / "desk.toml").write_text(text)
    graph = Graph()
    with pytest.raises(MeshfoldError, match=f"desk.toml.*{said}"):
        Network.load(tmp_path / "desk.toml", graph=graph, actors={"Price": Price})
    assert graph.operators() == [] and "antigravity" not in sys.modules


@pytest.mark.covers("R31")
def test_an_endless_file_and_repeated_keys_are_refused() -> None:
    with pytest.raises(WiringError, match="more than 67108864 bytes"):
        Network.load("/dev/zero")
    with pytest.raises(WiringError, match="twice"):
        read_network('{"name": "a", "name": "b"}', "json", "n")


@pytest.mark.covers("R31")
def test_what_could_not_be_loaded_again_is_not_saved(tmp_path: Path) -> None:
    nets = [desk() for _ in range(3)]
    nets[0].properties["x"] = object()
    nets[1].properties["x"] = {1: 2}
    nets[2].add("other", type("Price", (Price,), {}))
    for net in nets:
        with pytest.raises(WiringError):
            net.save(tmp_path / "desk.toml")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.covers("R35")
def test_check_finds_orphans_unbounded_state_and_half_placed_connections() -> None:
    assert desk().check() == [
        "the state price.seen can grow without a bound; tick.pool has one",
        "lonely is connected to nothing",
        "only one end of price.out -> tax.times.a is placed on a node",
    ]


@pytest.mark.covers("R35")
def test_diagrams_show_ports_and_can_collapse_subgraphs() -> None:
    net = desk()
    mermaid = net.diagram()
    assert mermaid == desk().diagram()
    for label in ("orders", "Price, thread", "on hub", "in money", '-.->|"Out → in"|', "log #60;1#62;"):
        assert label in mermaid
    assert "tax.times" in net.diagram(expand=True) and "tax.times" not in mermaid
    assert "<script" not in mermaid
    assert mermaid in net._repr_mimebundle_()["text/markdown"]
    assert "tax.Out -> log <1>.in (float, lossy)" in net.diagram("text")
    assert Network(Graph(), "empty").diagram() == "flowchart LR\n"


@pytest.mark.covers("R35")
def test_the_manifest_and_the_diagram_of_a_graph_have_its_actors() -> None:
    with desk() as net:
        net.start()
        assert "actor: desk/price" in net.graph.diagram()
        assert not net.graph.plan(net.graph.manifest().encode()).changes
        with pytest.raises(WiringError, match="start its network"):
            Graph.load(net.graph.manifest())
