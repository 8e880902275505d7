"""`silent_after` with `state=True`."""

from meshfold.core import Graph, ManualClock, route

IN = route("silence/test/in", int)
OUT = route("silence/test/out", bool)


def test_each_change_of_a_key_is_emitted_once() -> None:
    clock = ManualClock(0)
    graph = Graph(clock=clock)
    seen = []
    graph.pipe(IN).silent_after("10s", state=True).into(OUT)
    graph.observe(OUT, lambda event: seen.append((event.time // 10**9, event.key, event.value)))
    for keys in ("ab", "a", "a", "", "", "", "b", "b"):
        for key in keys:
            graph.publish(IN, 1, key=key)
        clock.advance(6)
        graph.advance()
    assert seen == [(0, "a", False), (0, "b", False), (10, "b", True), (22, "a", True), (36, "b", False)]
