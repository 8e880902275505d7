"""Applications and actors report their problems, and an actor that a failure stops is one."""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest

from actors.tests.sample_actors import Complaining, Total, reported
from core.tests.waiting import until
from meshfold.actors import Network, Stop, actor
from meshfold.core import Graph, OpenProblem, Problems
from meshfold.core.errors import WiringError
from meshfold_core.concurrency import problem_log
from meshfold_core.model.problems import CHARS_MAX, PROBLEMS_MAX


def test_a_subject_has_one_problem_until_it_is_cleared() -> None:
    problems = Graph(name="edge").problems
    problems.report("database", "it is slow", severity="warning")
    problems.report("database", "it is down", fix="start it")
    assert problems.open() == [OpenProblem("database", "it is down", "start it", "error")]
    assert problems.lines() == ["edge: it is down; start it"]
    problems.clear("database")
    problems.clear("database")
    assert problems.open() == []


def test_bad_input_is_refused_or_made_harmless() -> None:
    problems = Problems("edge")
    with pytest.raises(WiringError, match="severity"):
        problems.report("a", "b", severity="fatal")  # type: ignore[arg-type]  # the mistake under test
    subject = "s" * 10**6
    problems.report(subject, "\ud800" + "t" * 10**6)
    (problem,) = problems.open()
    assert len(problem.subject) == len(problem.text.encode()) == CHARS_MAX
    problems.clear(subject)
    assert problems.open() == []


@pytest.mark.slow
def test_problems_of_many_threads_are_bounded_and_the_rest_is_counted() -> None:
    problems = Problems("edge")
    subjects = [str(number) for number in range(PROBLEMS_MAX + 5)]
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(problems.report, subjects, subjects))
    assert (len(problems.open()), problems.evicted) == (PROBLEMS_MAX, {"error": 5})
    for subject in subjects:
        problems.clear(subject)
    assert (problems.open(), problems.evicted) == ([], {})


def test_errors_outlast_any_number_of_warnings() -> None:
    problems = Problems("edge")
    problems.report("compressor", "it has stopped")
    for number in range(PROBLEMS_MAX + 4):
        problems.report(str(number), "no label", severity="warning")
    assert (problems.open()[0].subject, problems.evicted) == ("compressor", {"warning": 5})


def test_a_part_has_its_own_subjects_and_takes_its_problems_with_it() -> None:
    problems = Problems("edge")
    part = problems.part("modbus")
    problems.report("port", "ours")
    part.report("port", "theirs")
    assert problems.lines() == ["edge: ours", "edge: modbus: theirs"]
    part.close()
    part.report("port", "too late")
    assert problems.lines() == ["edge: ours"]


@pytest.mark.parametrize("run", ["inline", "thread", pytest.param("process", marks=pytest.mark.slow)])
def test_an_actor_reports_and_clears_a_problem_wherever_it_runs(run: Any) -> None:
    with Graph(name="edge") as graph, Network(graph, "plant") as net:
        net.add("meter", Complaining, run=run)
        net.start()
        net.publish("meter.value", -1)
        until(lambda: graph.problems.lines() == ["edge: plant/meter: -1 is negative"])
        net.publish("meter.value", 1)
        until(lambda: not graph.problems.open())
        net.publish("meter.value", -2)
        until(graph.problems.open)
        net.close()
        assert graph.problems.lines() == []


@pytest.mark.parametrize("run", ["inline", "thread"])
def test_an_actor_that_has_stopped_is_a_problem_until_it_goes_on(run: Any) -> None:
    outages = ["it is down"]

    @actor
    def insert(value: int) -> int:
        if outages:
            raise ConnectionError(outages.pop())
        return value

    with Graph(name="edge") as graph, Network(graph, "plant") as net:
        net.add("historian", insert, run=run, on_failure=Stop())
        net.start()
        net.publish("historian.value", 1)
        reported(net, "stopped")
        (line,) = graph.problems.lines()
        assert line.startswith("edge: plant/historian: the actor has stopped: ConnectionError: it is down; ")
        net.resume("historian")
        assert net.drain() and graph.problems.lines() == []


def test_the_replacement_of_a_stopped_actor_has_no_problem() -> None:
    @actor
    def invert(value: int) -> int:
        return 1 // value

    with Graph() as graph, Network(graph, "plant") as net:
        net.add("it", invert, on_failure=Stop())
        net.start()
        net.publish("it.value", 0)
        reported(net, "stopped")
        assert graph.problems.open()
        net.replace("it", Total)
        assert graph.problems.open() == []


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now_s=100.0)
    monkeypatch.setattr(problem_log, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    return clock


def test_a_problem_is_logged_when_it_opens_and_when_it_clears(
    clock: SimpleNamespace, caplog: pytest.LogCaptureFixture
) -> None:
    source = Problems("edge").part("meter", lambda text: text.replace("secret", "***"))
    for attempt in range(5):
        source.report("login", f"secret is wrong ({attempt})", fix="renew it")
    clock.now_s += 2
    source.clear("login")
    source.close()
    assert caplog.messages == [
        "edge: meter: *** is wrong (0); renew it",
        "edge: cleared after 2.0 s: meter: *** is wrong (4)",
    ]


def test_a_problem_that_keeps_returning_neither_floods_the_log_nor_hides_another(
    clock: SimpleNamespace, caplog: pytest.LogCaptureFixture
) -> None:
    problems = Problems("edge")
    for _ in range(1000):
        problems.clear("meter")
        problems.report("meter", "it is down")
    assert len(caplog.messages) == 2 * problem_log.SUBJECT_OPENINGS_MAX + 1
    assert "keeps returning" in caplog.messages[-1]
    problems.report("disk", "it is full")
    clock.now_s += problem_log.INTERVAL_S
    problems.report("meter", "it is down")
    assert caplog.messages[-2:] == ["edge: it is full", "edge: it is down"]


@pytest.mark.usefixtures("clock")
def test_a_thousand_problems_do_not_flood_the_log(caplog: pytest.LogCaptureFixture) -> None:
    problems = Problems("edge")
    for number in range(1000):
        problems.report(f"meter {number}", "it is down")
    assert "too many problems" in caplog.messages[-1]
    problems.close()
    assert len(caplog.messages) == 2 * problem_log.OPENINGS_MAX + 1
