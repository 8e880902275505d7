"""What notebooks show."""

from typing import Any

from meshfold.core import Graph, Schema, mean, route
from meshfold_core.model.display import ROWS_MAX

notes = route("kiln-7", "log", "notes", schema=Schema.str())
celsius, means = (route("kiln-7", "thermal", name, schema=Schema.float()) for name in ("celsius", "mean"))


def shown(thing: Any) -> str:
    return str(thing._repr_html_())


def test_values_and_keys_are_escaped() -> None:
    graph = Graph()
    event = graph.publish(notes, "<script>", key="<img>", time=-(2**62))
    for text in (shown(event), shown(graph.latest_by_key(notes))):
        assert "&lt;script&gt;" in text and "<img>" not in text


def test_a_long_table_is_cut_and_says_so() -> None:
    graph = Graph()
    graph.publish_many(celsius, [1.0] * 500, keys=[str(key) for key in range(500)])
    text = shown(graph.latest_by_key(celsius))
    assert text.count("<tr>") == ROWS_MAX + 1 and "of 500" in text


def test_a_window_shows_its_results_and_the_topology_shows_the_window() -> None:
    graph = Graph()
    with graph.pipe(celsius).sliding_count_window(2, aggregate=mean()).into(means, name="smooth") as window:
        graph.publish_many(celsius, [20.0, 21.0])
        assert "20.5" in shown(window)
        assert "smooth" in shown(graph.query("topology"))
    assert "closed" in shown(window)
