"""Large values reach an actor in a process, and come back, through shared memory."""

from __future__ import annotations

import os

import psutil
import pytest
from meshfold.core import Graph
from meshfold.core.actors import Network
from sample_actors import results, reverse


@pytest.mark.slow
def test_values_of_any_size_go_to_a_process_and_back_and_no_memory_stays_open() -> None:
    values = [os.urandom(size) for size in (10, 1 << 20, 40_000, 5 << 20, 0, *[50_000] * 40, 1 << 20)]
    with Graph() as graph, Network(graph, "camera") as net:
        net.add("it", reverse, run="process")
        answers = results(graph, net, "it.out")
        net.start()
        graph.publish_many(net.route("it.value"), values)
        assert net.drain()
    assert answers == [value[::-1] for value in values]
    assert not [mapped for mapped in psutil.Process().memory_maps() if "meshfold actor" in mapped.path]
