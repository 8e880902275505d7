"""The importer maps the components of reflow to the standard library, and knows all others."""

import itertools
import runpy
from pathlib import Path

import numpy
import pytest

from actors.tests.reflow_exports import export, single
from meshfold.actors import Network
from meshfold.core.errors import WiringError
from meshfold.library import Signal
from meshfold_actors.reflow.components import COMPONENTS
from meshfold_actors.reflow.library import COVERED, IMPORTED
from meshfold_actors.templates import template_names

pytestmark = pytest.mark.slow

MEDIA = Path(__file__).parents[1] / "media/src/meshfold_media/reflow.py"


def test_each_of_the_248_components_is_accounted_for_once() -> None:
    media = runpy.run_path(str(MEDIA))
    groups = (*COVERED.values(), *media["COVERED"].values(), *media["MISSING"].values())
    names = [*(COMPONENTS | IMPORTED), *media["IMPORTED"], *" ".join(groups).split()]
    names.remove("sdf_marching_cubes")  # it is in one of reflow's packs, and not among the 248
    assert len(set(names)) == len(names) == 248
    assert {component.template for component in IMPORTED.values()} <= set(template_names())


def test_a_chain_of_audio_components_runs_after_import() -> None:
    processes = {
        "gain": ("tpl_audio_gain", {"gainDb": 20}),
        "low": ("tpl_biquad_filter", {"frequency": 2000}),
        "spectrum": ("tpl_audio_spectrum", {"fftSize": 64, "hopSize": 32}),
        "back": ("tpl_ifft", {}),
        "envelope": ("tpl_envelope_follower", {}),
        "offset": ("tpl_dc_offset", {}),
        "silence": ("tpl_silence_detect", {"minDurationMs": 10}),
    }
    names = list(processes)
    links = [(f"{source} stream", f"{sink} stream") for source, sink in itertools.pairwise(names)]
    with Network.from_reflow(export(processes, links, {})) as net:
        net.start()
        net.publish("gain.in", Signal(numpy.full((640, 1), 0.5), 16_000))
        envelope, silence = (net.graph.latest(net.route(f"{name}.out")) for name in ("envelope", "silence"))
    assert envelope is not None and numpy.allclose(envelope.value.samples, 5)
    assert silence is not None and silence.value.silent


@pytest.mark.parametrize(
    ("component", "inputs", "wanted"),
    [
        ("vec3_cross", {"a": [1, 0, 0], "b": [0, 1, 0]}, [0, 0, 1]),
        ("vec3_length", {"input": [3, 4, 0]}, 5),
        ("vec3_reflect", {"incident": [1, -1, 0], "normal": [0, 1, 0]}, [1, 1, 0]),
        ("quat_rotate_vec3", {"quaternion": [0, 0, 1, 0], "vector": [1, 2, 3]}, [-1, -2, 3]),
    ],
)
def test_vectors_are_imported_with_their_initial_values(
    component: str, inputs: dict[str, object], wanted: object
) -> None:
    with Network.from_reflow(single(component, {}, inputs, "result")) as net:
        net.start()
        result = net.graph.latest(net.route("result"))
    assert result is not None and result.value.tolist() == [wanted]


def test_a_component_that_is_only_covered_names_its_template() -> None:
    with pytest.raises(WiringError, match=r"rebuild it with `signal\.peaks`"):
        Network.from_reflow(single("peak_detect", {}, {}, "events"))
