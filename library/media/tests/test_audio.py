"""The audio effects, measured in dB and Hz."""

import math
from typing import Any

import numpy
import pytest

from library.media.tests.helpers import RATE, level_db, run, tone
from library.tests.support.workbench import Workbench, blocks
from meshfold.library import Signal


@pytest.mark.covers("R50")
@pytest.mark.parametrize(
    ("parameters", "hz", "before_db", "after_db"),
    [
        ({}, 1000, -4, -16),
        ({}, 1000, -20, -20.56),
        ({"gain_db": 6}, 1000, -40, -34),
        ({"mode": "limiter"}, 1000, 0, -20),
        ({"mode": "gate"}, 1000, -30, -60),
        ({"mode": "gate"}, 1000, -10, -10),
        ({"above_hz": 3000}, 200, -4, -4),
        ({"above_hz": 3000}, 7100, -4, -16),
    ],
)
def test_dynamics_follow_their_gain_curve(
    parameters: dict[str, Any], hz: int, before_db: int, after_db: float
) -> None:
    result = run("audio.dynamics", {"in": Signal(tone(hz, before_db), RATE)}, **parameters)
    assert level_db(result.samples[RATE // 2 :]) == pytest.approx(after_db, abs=0.15)


@pytest.mark.parametrize(
    "parameters", [{"above_hz": 500, "attack": "5ms"}, {"mode": "limiter"}, {"mode": "gate"}]
)
def test_dynamics_do_not_depend_on_the_block_size(parameters: dict[str, Any]) -> None:
    samples = numpy.random.default_rng(1).normal(size=(RATE, 2)) * tone(1, 0) ** 8
    whole = run("audio.dynamics", {"in": Signal(samples, RATE)}, **parameters).samples
    with Workbench("audio.dynamics", **parameters) as bench:
        parts = bench.results(blocks(samples, RATE, [1, 2, 700, 5000, 9001]))
    assert numpy.allclose(numpy.vstack([part.samples for part in parts]), whole, atol=1e-9)
    assert parameters.get("mode") != "limiter" or numpy.abs(whole).max() == pytest.approx(0.1)


@pytest.mark.parametrize(("measure", "expected_db"), [("peak", -6), ("rms", -2.99)])
def test_a_recording_is_normalised_and_silence_is_not(measure: str, expected_db: float) -> None:
    with Workbench("audio.normalize", level_db=-6, measure=measure) as bench:
        assert level_db(bench.result(Signal(tone(1000, -33), RATE)).samples) == pytest.approx(
            expected_db, abs=0.01
        )
        assert not bench.result(Signal(numpy.zeros((9, 1)), RATE)).samples.any()
        assert "NaN" in bench.failure(Signal(numpy.full((9, 1), math.nan), RATE))


@pytest.mark.parametrize("cuts", [[*range(160, 3 * RATE, 160)], [100, RATE, 2 * RATE, 2 * RATE + 5]])
def test_noise_is_reduced_and_a_tone_is_kept(cuts: list[int]) -> None:
    noise = numpy.random.default_rng(1).normal(0, 0.01, (3 * RATE, 2))
    clean = numpy.vstack((numpy.zeros((2 * RATE, 1)), tone(440, -12)))
    with Workbench("audio.denoise") as bench:
        result = numpy.vstack([part.samples for part in bench.results(blocks(clean + noise, RATE, cuts))])
    with Workbench("audio.denoise") as bench:
        whole = numpy.vstack([part.samples for part in bench.results([Signal(clean + noise, RATE)])])
    assert result.shape == noise.shape and numpy.allclose(result, whole)
    assert level_db(result[RATE : RATE + 8000]) < level_db(noise) - 15
    assert level_db(result[-12_000:-4000]) == pytest.approx(-12, abs=0.5)


@pytest.mark.parametrize(
    ("factor", "semitones", "hz"), [(2, 0, 440), (0.5, 0, 440), (1, 12, 880), (1.5, -12, 220)]
)
def test_duration_and_pitch_change_independently(factor: float, semitones: int, hz: int) -> None:
    silence = numpy.zeros((RATE // 2, 1))
    samples = numpy.vstack((silence, tone(440, -6), silence)) * [1, 0]
    with Workbench("audio.stretch", factor=factor, semitones=semitones) as bench:
        left, right = bench.result(Signal(samples, RATE)).samples.T
        assert len(bench.result(Signal(samples[:2], RATE)).samples) == 2 * factor
    assert len(left) == 2 * RATE * factor and level_db(right) < -80
    assert numpy.abs(numpy.fft.rfft(left)).argmax() * RATE / len(left) == pytest.approx(hz, rel=0.02)
    assert numpy.average(numpy.linspace(0, 1, len(left)), weights=left**2) == pytest.approx(0.5, abs=0.03)
