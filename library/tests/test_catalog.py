"""The templates are found by their entry points, also from a file, and a missing extra is named."""

import sys
from pathlib import Path

import numpy
import pytest

from meshfold.actors import Network, template, templates
from meshfold.core import Graph
from meshfold.core.errors import WiringError
from meshfold.library import Signal


@pytest.mark.slow
@pytest.mark.parametrize("family", ["signal", "geometry", "animation"])
def test_the_example_of_each_template_starts(family: str) -> None:
    with Graph() as graph, Network(graph, "all") as net:
        for info in templates(family):
            net.add(info.name.replace(".", "_"), template(info.name, **info.example))
        net.start()


@pytest.mark.slow
def test_a_network_of_templates_is_saved_and_loaded(tmp_path: Path) -> None:
    with Graph() as graph, Network(graph, "desk") as net:
        net.add("louder", template("signal.gain", factor=2))
        net.publish("louder.in", Signal(numpy.ones((2, 1)), 10))
        net.save(tmp_path / "desk.toml")
    with Network.load(tmp_path / "desk.toml") as loaded:
        loaded.start()
        latest = loaded.graph.latest(loaded.route("louder.out"))
    assert latest is not None and latest.value.samples.tolist() == [[2], [2]]


def test_a_missing_library_names_the_extra_and_a_typo_the_template(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "wgpu", None)
    monkeypatch.delitem(sys.modules, "meshfold_library.gpu", raising=False)
    with pytest.raises(WiringError, match="install meshfold with the extra `gpu`"):
        template("gpu.shader")
    with pytest.raises(WiringError, match=r"signal\.filter"):
        template("signal.filtre")
