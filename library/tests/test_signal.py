"""The family `signal`, compared with SciPy on the whole signal, and with values worked out by hand."""

import io
from pathlib import Path
from typing import Any

import numpy
import pytest
from numpy.testing import assert_allclose, assert_array_equal
from scipy import signal as dsp
from scipy import stats
from scipy.io import wavfile

from library.tests.support.workbench import Workbench, blocks
from meshfold.actors import Network, template
from meshfold.core import Graph, ManualClock
from meshfold.core.errors import SchemaMismatch, WiringError
from meshfold.core.stores import Keyspace
from meshfold.library import Signal
from meshfold_library import stateful

pytestmark = pytest.mark.slow

RATE = 1000.0
NOISE = numpy.random.default_rng(1).standard_normal((1500, 2))
CUTS = pytest.mark.parametrize("cuts", [[], [1, 2, 2, 3, 64, 700, 701, 1499], range(37, 1500, 37)], ids=len)
LOWPASS: dict[str, Any] = {"kind": "lowpass", "hz": 200, "order": 2}


def joined(signals: list[Signal]) -> Any:
    ends = [signal.index + len(signal.samples) for signal in signals]
    assert [signal.index for signal in signals[1:]] == ends[:-1]
    return numpy.concatenate([signal.samples for signal in signals])


def filtered(sections: Any, samples: Any) -> Any:
    return dsp.sosfilt(sections, samples, axis=0, zi=dsp.sosfilt_zi(sections)[:, :, None] * samples[0])[0]


def run(name: str, samples: Any, cuts: Any, /, **parameters: Any) -> list[Any]:
    with Workbench(f"signal.{name}", **parameters) as bench:
        return bench.results(blocks(samples, RATE, cuts))


@CUTS
@pytest.mark.parametrize(
    ("parameters", "sections"),
    [
        ({"kind": "bandpass", "hz": [10, 200]}, dsp.butter(4, [10, 200], "bandpass", fs=RATE, output="sos")),
        (
            {"kind": "highpass", "hz": 5, "design": "bessel"},
            dsp.bessel(4, 5, "high", False, "sos", "mag", RATE),
        ),
        ({"kind": "notch", "hz": 50}, dsp.tf2sos(*dsp.iirnotch(50, 30, RATE))),
        ({"kind": "sections", "sections": [[0.1, 0, 0, 1, -0.9, 0]]}, numpy.array([[0.1, 0, 0, 1, -0.9, 0]])),
    ],
)
@pytest.mark.covers("R50")
def test_a_filter_in_blocks_equals_scipy_on_the_whole(parameters: Any, sections: Any, cuts: Any) -> None:
    assert_array_equal(joined(run("filter", NOISE, cuts, **parameters)), filtered(sections, NOISE))


@CUTS
def test_envelope_convolve_and_gain_in_blocks_equal_the_whole(cuts: Any) -> None:
    lowpass = dsp.butter(2, 20, fs=RATE, output="sos")
    assert_array_equal(joined(run("envelope", NOISE, cuts, hz=20)), filtered(lowpass, abs(NOISE)))
    taps = NOISE[:90, 0].tolist()
    assert_allclose(
        joined(run("convolve", NOISE, cuts, taps=taps)), dsp.lfilter(taps, 1, NOISE, 0), atol=1e-12
    )
    assert_allclose(joined(run("gain", NOISE, cuts, db=20, offset=1, limit=5)), (NOISE * 10 + 1).clip(-5, 5))


@CUTS
@pytest.mark.parametrize(("up", "down"), [(1, 4), (3, 1), (147, 160), (1, 1)])
def test_resampling_in_blocks_equals_resample_poly(up: int, down: int, cuts: Any) -> None:
    signals = run("resample", NOISE, cuts, rate=RATE * up / down)
    whole = dsp.resample_poly(NOISE, up, down)
    samples = joined(signals)
    assert (signals[0].index, signals[0].rate) == (0, RATE * up / down)
    assert len(whole) - len(samples) <= 10 * max(up, down) / down + 1
    assert_allclose(samples, whole[: len(samples)], atol=1e-12)


@CUTS
@pytest.mark.parametrize("hop", [16, 24, 32])
def test_a_spectrum_equals_the_fft_and_its_inverse_gives_the_signal_back(hop: int, cuts: Any) -> None:
    spectra = run("spectrum", NOISE, cuts, size=64, hop=hop)
    windows = numpy.array([NOISE[start : start + 64].T for start in range(0, 1500 - 63, hop)])
    bins = numpy.concatenate([spectrum.bins for spectrum in spectra])
    assert_allclose(bins, numpy.fft.rfft(windows * dsp.get_window("hann", 64)), atol=1e-12)
    with Workbench("signal.inverse_spectrum") as bench:
        signals = bench.results(spectra)
    assert (signals[0].index, signals[0].time) == (64 - hop, (64 - hop) * 10**6)
    assert_allclose(joined(signals), NOISE[64 - hop : len(windows) * hop], atol=1e-12)


def test_a_sine_with_the_amplitude_2_has_the_power_2_in_its_band() -> None:
    sine = 3 + 2 * numpy.sin(2 * numpy.pi * 125 * numpy.arange(256)[:, None] / RATE)
    bands = {"offset": [0, 10], "hum": [100, 150], "hiss": [300, 501]}
    with Workbench("signal.band_power", bands=bands) as bench:
        (powers,) = bench.results(run("spectrum", sine, [], size=256))
        assert powers == pytest.approx({"offset": 9, "hum": 2, "hiss": 0}, abs=1e-9)
        assert "no bin" in bench.failure(run("spectrum", sine[:4], [], size=4)[0])


@CUTS
def test_levels_peaks_and_correlation_do_not_depend_on_the_blocks(cuts: Any) -> None:
    windows = NOISE[:, 1].reshape(3, 500)
    levels = run("levels", NOISE, cuts, size=500, channel=1)
    rms = numpy.sqrt((windows**2).mean(axis=1))
    wanted = [[0, 5e8, 1e9], rms, abs(windows).max(axis=1) / rms, stats.kurtosis(windows, 1, fisher=False)]
    assert_allclose(
        [[level.time, level.rms, level.crest, level.kurtosis] for level in levels], numpy.transpose(wanted)
    )
    for distance in (1, 4, 9):
        places = dsp.argrelmax(NOISE[:, 0], order=distance)[0]
        high = [at for at in places if NOISE[at, 0] >= 1 and distance <= at < 1500 - distance]
        assert [peak.index for peak in run("peaks", NOISE, cuts, height=1, distance=distance)] == high
    late = numpy.stack((NOISE[:, 0], -numpy.roll(NOISE[:, 0], 7)), axis=1)
    matches = run("correlate", late, cuts, size=500)
    assert [(match.lag, round(match.coefficient, 1)) for match in matches] == [(0.007, -1.0)] * 3


def test_constant_signals_have_no_kurtosis_and_a_flat_top_is_one_peak() -> None:
    zeros, constant = run("levels", numpy.repeat([[0.0], [0.1]], 3, axis=0), [], size=3)
    assert (zeros.crest, zeros.kurtosis, constant.crest, constant.kurtosis) == (
        None,
        None,
        pytest.approx(1),
        None,
    )
    assert [peak.index for peak in run("peaks", numpy.array([[0.0], [1], [1], [1], [0]]), [], height=1)] == [
        1
    ]


@CUTS
def test_silence_is_found_at_the_same_samples_in_any_blocks(cuts: Any) -> None:
    samples = numpy.zeros((1500, 1))
    samples[[5, 50, 700, 800, 901]] = 1
    changes = [
        (change.time // 10**6, change.silent) for change in run("silence", samples, cuts, duration="100ms")
    ]
    assert changes == [(5, False), (150, True), (700, False), (900, True), (901, False), (1001, True)]


def test_a_wav_file_is_written_and_read_back_and_a_cut_one_is_a_failure() -> None:
    samples = (NOISE / 8 * 32768).round() / 32768
    files = run("encode_wav", samples, [700], duration=1)
    assert [wavfile.read(io.BytesIO(file))[1].shape for file in files] == [(1000, 2), (500, 2)]
    with Workbench("signal.decode_wav", size=300) as bench:
        assert_array_equal(joined(bench.results(files[:1])), samples[:1000])
        assert "cut off" in bench.failure(files[0][:-100])
        assert bench.failure(b"not a file")
    with Workbench("signal.encode_wav") as bench:
        before_gap, after_gap = bench.results([Signal(samples[:10], RATE), Signal(samples[:20], RATE, 500)])
    assert len(after_gap) - len(before_gap) == 40


def test_a_generator_follows_the_clock_and_leaves_a_gap_after_a_long_stop() -> None:
    clock = ManualClock()
    with Workbench("signal.generate", graph=Graph(clock=clock), hz=50, rate=RATE, size=100) as bench:
        for seconds in (0.001, 0.1, 0.25):
            clock.advance(seconds)
            bench.graph.advance()
        assert_allclose(
            joined(bench.values())[:, 0], numpy.sin(numpy.arange(300) * numpy.pi / 10), atol=1e-12
        )
        clock.advance(3600)
        bench.graph.advance()
        assert [signal.index for signal in bench.values()] == [3_600_200]


@pytest.mark.parametrize(
    "disturbance",
    [
        Signal(numpy.full((100, 2), numpy.nan), RATE, 100),
        Signal(numpy.full((100, 2), 1e308), RATE, 100),
        Signal(NOISE[:100], RATE * 2, 100),
        Signal(NOISE[:100, :1], RATE, 100),
        Signal(NOISE[:100], 300, 100),
        Signal(NOISE[:100], RATE, 0),
    ],
    ids=["nan", "huge", "rate", "channels", "too slow", "repeated"],
)
def test_after_a_bad_block_a_filter_begins_anew_and_says_so(disturbance: Signal) -> None:
    with Workbench("signal.filter", **LOWPASS) as bench:
        for signal in (Signal(NOISE[:100], RATE), disturbance, *blocks(NOISE, RATE, [200, 300])[1:]):
            bench.send(signal)
        *_, anew, later = bench.events()
    assert (anew.taints, later.taints) == (["DELIVERY_DROPPED"], [])
    whole = filtered(dsp.butter(2, 200, fs=RATE, output="sos"), NOISE[200:])
    assert_array_equal(joined([anew.value, later.value]), whole)


def test_a_result_keeps_the_taints_and_labels_of_the_blocks_in_its_window() -> None:
    with Workbench("signal.levels", size=100) as bench:
        for signal in blocks(NOISE[:300], RATE, range(10, 300, 10)):
            marks: Any = {"taints": ["PRIVACY_SENSITIVE"], "labels": ["voice"]} if signal.index == 0 else {}
            bench.send(signal, **marks)
        first, _, third = bench.events()
    assert (first.taints, first.labels, third.taints, third.labels) == (
        ["PRIVACY_SENSITIVE"],
        ["voice"],
        [],
        [],
    )


def test_each_key_is_a_signal_and_one_that_was_forgotten_is_tainted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stateful, "KEYS_MAX", 2)
    first, second, third = blocks(NOISE, RATE, [100, 200])
    with Workbench("signal.filter", **LOWPASS) as bench:
        for key, signal in [
            ("a", first),
            ("b", first),
            ("b", second),
            ("a", second),
            ("c", first),
            ("a", third),
        ]:
            bench.send(signal, key=key)
        bench.send(third, key="b")
        events = bench.events()
    whole = filtered(dsp.butter(2, 200, fs=RATE, output="sos"), NOISE)
    assert_array_equal(joined([event.value for event in events if event.key == "a"]), whole)
    assert [event.taints for event in events if event.key == "b"] == [[], [], ["DELIVERY_DROPPED"]]


@pytest.mark.parametrize(("name", "parameters"), [("filter", LOWPASS), ("resample", {"rate": 300})])
def test_the_state_survives_a_restart(name: str, parameters: Any, tmp_path: Path) -> None:
    events = []
    for signal in blocks(NOISE, RATE, [700]):
        with (
            Keyspace(tmp_path / "state") as store,
            Workbench(f"signal.{name}", network={"store": store}, **parameters) as bench,
        ):
            bench.send(signal)
            events += bench.events()
    assert [event.taints for event in events] == [[], []]
    assert_allclose(joined([event.value for event in events]), joined(run(name, NOISE, [], **parameters)))


def test_other_parameters_do_not_continue_with_the_old_state() -> None:
    first, second = blocks(NOISE, RATE, [700])
    with Workbench("signal.filter", **LOWPASS) as bench:
        bench.send(first)
        bench.net.replace("it", template("signal.filter", kind="lowpass", hz=100, order=6))
        bench.send(second)
        assert [event.taints for event in bench.events()] == [[], ["DELIVERY_DROPPED"]]


@pytest.mark.parametrize(
    "parameters",
    [
        {"kind": "lowpass"},
        {"kind": "lowpass", "hz": [1, 2]},
        {"kind": "bandpass", "hz": [2, 1]},
        {"kind": "lowpass", "hz": float("nan")},
        {"kind": "sections", "sections": [[1, 0, 0, 1, -1.1, 0]]},
    ],
)
def test_wrong_parameters_are_refused_when_the_actor_is_added(parameters: Any) -> None:
    with Graph() as graph, pytest.raises(WiringError, match="not valid"):
        Network(graph, "desk").add("it", template("signal.filter", **parameters))


def test_a_spectrum_does_not_fit_an_input_for_signals() -> None:
    with Graph() as graph, Network(graph, "desk") as net:
        net.add("spectrum", template("signal.spectrum"))
        net.add("gain", template("signal.gain"))
        with pytest.raises(SchemaMismatch, match=r"Spectrum.*Signal"):
            net.connect("spectrum.out", "gain.in")
