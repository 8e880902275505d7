"""What simulated code gets in place of the operating system: time, randomness, threads, sockets and disks."""

import asyncio
import os
import queue
import random
import sqlite3
import threading
import time
import uuid
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import UTC, datetime
from time import monotonic

import pytest

import meshfold as mf
from meshfold_testing.machine.scheduler import BUSY_TURN_NS, Process
from meshfold_testing.machine.threads import start_program
from meshfold_testing.simulation import Simulation

COUNTS = mf.route("edge", "line", "count", schema=mf.Schema.int())
SUMS = mf.route("edge", "line", "sum", schema=mf.Schema.int())


def run[T](work: Callable[[Simulation], Awaitable[T]], seed: int = 0) -> T:
    with closing(Simulation(seed)) as simulation:
        result = simulation.run(lambda: work(simulation))
        assert not simulation.timeline.failures
        return result


def start(simulation: Simulation, name: str, main: Callable[[], object]) -> Process:
    process = Process(simulation.network.machines.get(name) or simulation.add_machine(name))
    start_program(process, main)
    return process


def test_all_clocks_show_the_simulated_time() -> None:
    async def work(simulation: Simulation) -> None:
        begun = monotonic()
        await asyncio.sleep(3600)
        time.sleep(60)  # noqa: ASYNC251 - it blocks only this process
        assert monotonic() - begun == pytest.approx(3660, abs=0.01)
        assert datetime.now(UTC).replace(microsecond=0) == datetime(2030, 1, 1, 1, 1, tzinfo=UTC)
        assert mf.Graph().publish(COUNTS, 1).time == time.time_ns()

    real = (time.time, monotonic, os.urandom, threading.Lock, threading.Thread.start, queue.SimpleQueue)
    run(work)
    assert real == (
        time.time,
        monotonic,
        os.urandom,
        threading.Lock,
        threading.Thread.start,
        queue.SimpleQueue,
    )


@pytest.mark.slow
def test_busy_machines_do_not_share_one_cpu() -> None:
    async def spin() -> None:
        for _ in range(1000):
            await asyncio.sleep(0)
        finished_s.append(monotonic())

    async def work(simulation: Simulation) -> float:
        begun_s = monotonic()
        for number in range(30):
            start(simulation, f"machine-{number}", lambda: asyncio.run(spin()))
        await asyncio.sleep(10)
        assert len(finished_s) == 30
        return max(finished_s) - begun_s

    finished_s = list[float]()
    assert run(work) == pytest.approx(1000 * BUSY_TURN_NS / 1e9, rel=0.5)


def test_a_thread_outside_the_simulation_keeps_the_real_time() -> None:
    asked = threading.Event()
    answered = threading.Lock()
    answered.acquire()
    years = list[int]()

    def outsider() -> None:
        asked.wait()
        years.append(datetime.now(UTC).year)
        answered.release()

    async def work(simulation: Simulation) -> None:
        simulation.network.machines["test"].clock_errors.append(100 * 366 * 86_400 * 10**9)
        asked.set()
        answered.acquire()
        years.append(datetime.now(UTC).year)

    thread = threading.Thread(target=outsider)
    thread.start()
    run(work)
    thread.join()
    assert years[0] < 2130 == years[1]


def test_the_seed_decides_random_values_and_the_order_of_threads() -> None:
    async def work(simulation: Simulation) -> object:
        order = list[int]()
        with ThreadPoolExecutor(8) as pool:
            for number in range(8):
                pool.submit(lambda number=number: (time.sleep(0), order.append(number)))  # type: ignore[misc, func-returns-value]
        return order, os.urandom(4), random.random(), uuid.uuid4()

    assert run(work, seed=1) == run(work, seed=1)
    first, second = (run(work, seed) for seed in (1, 2))
    assert all(left != right for left, right in zip(first, second, strict=True))  # type: ignore[call-overload]


def test_the_seed_decides_how_long_a_thread_pool_takes_to_shut_down() -> None:
    async def work(simulation: Simulation) -> list[int]:
        turns = list[int]()
        for _ in range(10):
            with ThreadPoolExecutor(8) as pool:
                for seconds in range(8):
                    pool.submit(time.sleep, seconds)
            turns.append(simulation.scheduler.turns)
        return turns

    assert run(work, seed=1) == run(work, seed=1)


def test_locks_events_and_queues_let_the_others_run() -> None:
    async def work(simulation: Simulation) -> None:
        lock = threading.RLock()
        items = queue.Queue[int](1)
        done = threading.Event()

        def produce() -> None:
            with lock:
                for number in range(3):
                    items.put(number)
                    time.sleep(10)
            done.set()

        producer = threading.Thread(target=produce)
        producer.start()
        assert [items.get(), items.get()] == [0, 1]
        assert not lock.acquire(timeout=1)
        assert not done.wait(1)
        with lock:
            assert items.get_nowait() == 2
        producer.join()
        assert done.is_set()
        assert not producer.is_alive()

    run(work)


def test_an_event_loop_that_blocks_holds_up_only_its_own_process() -> None:
    async def work(simulation: Simulation) -> None:
        woken = list[str]()

        async def block(name: str, seconds: float) -> None:
            asyncio.get_running_loop().call_later(1, woken.append, f"timer of {name}")
            time.sleep(seconds)  # noqa: ASYNC251 - that is the test
            woken.append(name)
            await asyncio.sleep(1)

        start(simulation, "short", lambda: asyncio.run(block("short", 5)))
        await asyncio.sleep(1)
        start(simulation, "long", lambda: asyncio.run(block("long", 1e6)))
        await asyncio.sleep(10)
        assert woken == ["short", "timer of short"]

    run(work)


def test_the_end_leaves_no_thread_behind() -> None:
    async def work(simulation: Simulation) -> None:
        async def hang() -> None:
            await asyncio.to_thread(threading.Event().wait)

        start(simulation, "hanging", lambda: asyncio.run(hang()))
        killed = start(simulation, "killed", lambda: asyncio.run(hang()))
        await asyncio.sleep(1)
        killed.kill()

    before = set(threading.enumerate())
    run(work)
    for thread in set(threading.enumerate()) - before:
        thread.join(60)
        assert not thread.is_alive()


def test_a_test_that_waits_for_ever_is_told_where() -> None:
    async def work(simulation: Simulation) -> None:
        await asyncio.Event().wait()

    with pytest.raises(TimeoutError, match=r"(?s)has waited for .*await asyncio.Event\(\).wait\(\)"):
        run(work)


def test_a_loop_that_spins_gets_to_its_end() -> None:
    async def work(simulation: Simulation) -> None:
        end = monotonic() + 1
        while monotonic() < end:  # noqa: ASYNC110 - that is the test
            await asyncio.sleep(0)
        assert simulation.scheduler.turns < 30_000

    run(work)


def test_what_is_not_simulated_is_refused() -> None:
    with pytest.raises(OSError, match="use a LocalMesh"):
        run(lambda simulation: asyncio.create_subprocess_exec("true"))


def test_the_timers_and_the_waits_of_a_graph_follow_the_simulated_time() -> None:
    async def work(simulation: Simulation) -> None:
        with mf.Graph() as graph:
            graph.pipe(COUNTS).debounce(5).into(SUMS, name="quiet")
            sums = graph.stream(SUMS).blocking(timeout=60)
            begun = monotonic()
            graph.publish(COUNTS, 7)
            assert next(sums).value == 7
            assert monotonic() - begun == pytest.approx(5, abs=0.01)
            assert next(sums, None) is None
            assert monotonic() - begun == pytest.approx(65, abs=0.01)

    run(work)


def test_a_publisher_waits_for_a_slow_observer_on_simulated_time() -> None:
    async def work(simulation: Simulation) -> None:
        with mf.Graph() as graph:
            graph.observe(COUNTS, lambda event: time.sleep(100), capacity=1, overflow="block")
            begun = monotonic()
            for number in range(4):
                graph.publish(COUNTS, number)
            assert monotonic() - begun == pytest.approx(200, abs=1)

    run(work)


async def echo_server() -> None:
    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            while data := await reader.read(2**20):
                writer.write(data)
                await writer.drain()

    await (await asyncio.start_server(echo, "", 7)).serve_forever()


def test_a_connection_keeps_its_bytes_over_a_cut_and_ends_with_its_process() -> None:
    async def work(simulation: Simulation) -> None:
        server = start(simulation, "echo", lambda: asyncio.run(echo_server()))
        reader, writer = await asyncio.open_connection("echo", 7)
        with closing(writer):
            server.machine.blocked_directions.append("in")
            writer.write(b"hello")
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(reader.read(5), 60)
            server.machine.blocked_directions.clear()
            simulation.network.reconnect()
            assert await reader.read(5) == b"hello"
            server.kill()
            assert await reader.read() == b""
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection("echo", 7)
        with pytest.raises(OSError, match="no machine named"):
            await asyncio.open_connection("example.org", 80)

    run(work)


def test_a_slow_line_takes_its_time_and_makes_the_writer_wait() -> None:
    async def work(simulation: Simulation) -> None:
        server = start(simulation, "echo", lambda: asyncio.run(echo_server()))
        reader, writer = await asyncio.open_connection("echo", 7, limit=2**23)
        with closing(writer):
            server.machine.bandwidths.append(2**20)
            data = os.urandom(3 * 2**20)
            begun = monotonic()
            writer.write(data)
            await writer.drain()
            assert monotonic() - begun == pytest.approx(2, abs=0.1)
            assert await reader.readexactly(len(data)) == data
            assert monotonic() - begun == pytest.approx(3, abs=0.1)

    run(work)


def test_a_kill_releases_a_database_and_rolls_its_transaction_back() -> None:
    async def work(simulation: Simulation) -> None:
        path = simulation.folder / "table"

        def write() -> None:
            database = sqlite3.connect(path)
            database.executescript("CREATE TABLE t (n); INSERT INTO t VALUES (1); BEGIN EXCLUSIVE;")
            database.execute("INSERT INTO t VALUES (2)")
            time.sleep(1e6)

        writer = start(simulation, "writer", write)
        await asyncio.sleep(1)
        writer.kill()
        with closing(sqlite3.connect(path, timeout=0)) as database:
            assert database.execute("SELECT n FROM t").fetchall() == [(1,)]

    run(work)


def test_the_end_cleans_up_the_tasks_of_an_event_loop_that_is_blocked() -> None:
    cleaned_up = []

    async def block() -> None:
        try:
            for _ in range(1000):
                with suppress(BaseException):
                    time.sleep(3600)  # noqa: ASYNC251 - it is to block
            await asyncio.Event().wait()
        finally:
            cleaned_up.append(asyncio.get_running_loop().is_running())

    async def work(simulation: Simulation) -> None:
        start(simulation, "blocked", lambda: asyncio.run(block()))
        await asyncio.sleep(1)

    run(work)
    assert cleaned_up == [True]
