"""Corrections, rewinds and closed periods through Python, the command line and HTTP, on two sizes of route.

Each peer is the nearest plain operation through the same interface. The CPU time is that of all processes,
except the HTTP client, until the pipeline of the route has caught up.
"""

import asyncio
import resource
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Final

import httpx

import meshfold as mf
from benchmarks.workloads.bench import WAIT_S, Bench, Comparison, Member, Role
from meshfold.connectors import HttpApi

__all__ = ("measure",)

KWH: Final = mf.route("office/meter/kwh", float, retention="400d")
DAYS: Final = mf.route("office/meter/days", float, retention="400d")
#: No pipeline reads it.
SPARE: Final = mf.route("office/meter/spare", float, retention="400d")
HOUR_NS: Final = 3600 * 10**9
HOURS: Final = 200
#: Each meter has a reading for each hour.
METERS: Final = (1, 500)
#: The calls of which each measurement takes the mean.
CALLS: Final = 5
RULES: Final = """
[roles.billing]
corrects = ["office/meter/*"]
publishes = ["office/meter/*"]
reads = ["office/meter/*"]

[nodes]
billing = ["office", "operator"]
"""


class Office(Member):
    """Stores hourly readings, sums them for each day, and serves the HTTP API."""

    async def fill(self, meters: int) -> str:
        self._begin_ns = (time.time_ns() // HOUR_NS - HOURS) * HOUR_NS
        keys = [f"meter-{number}" for number in range(meters)]
        for hour in range(HOURS):
            times = [self._begin_ns + hour * HOUR_NS] * meters
            self.node.publish_many(KWH, [1.0] * meters, times=times, keys=keys)
        await self.node.bridge.share(KWH).reached("broker")
        await self.node.publish(SPARE, 1.0, until="broker")
        self._serving = HttpApi("127.0.0.1:0").serving(self.node)
        return await self._serving.__aenter__()

    async def start_pipeline(self) -> None:
        self.node.pipe(KWH).tumbling_window("1d", aggregate=mf.sum_()).into(DAYS, name="days")
        await self.catch_up()

    async def catch_up(self) -> None:
        end_ns = self._begin_ns + HOURS * HOUR_NS
        await self.node.publish(KWH, 0.0, key="meter-0", time=end_ns, until="processed", timeout=WAIT_S)

    async def follow_results(self) -> None:
        self._corrected = asyncio.Event()
        has_result = asyncio.Event()

        async def note(event: mf.Event[float]) -> None:
            (has_result if event.replaces is None else self._corrected).set()

        self.node.on(DAYS, name="results", corrections=True)(note)
        await asyncio.wait_for(has_result.wait(), WAIT_S)

    async def ids(self) -> list[str]:
        """Return readings of final windows."""
        readings = await self.node.history(KWH, key="meter-0")
        return [event.id for event in readings][: HOURS // 2]

    async def repaired(self) -> None:
        """Wait for the next corrected result."""
        await asyncio.wait_for(self._corrected.wait(), WAIT_S)

    async def publish(self, count: int, value: float, has_ids: bool) -> None:
        publish = partial(self.node.publish, SPARE, value)
        times = range(self._begin_ns, self._begin_ns + count)
        await asyncio.gather(*(publish(time=at, id=at) if has_ids else publish(time=at) for at in times))

    async def look_up(self, event: str) -> None:
        await self.node.diagnostics.why(event)

    async def replace(self, event: str) -> None:
        await self.node.replace(KWH, event, 2.0)

    async def withdraw(self, event: str) -> None:
        await self.node.withdraw(KWH, event)

    async def read(self) -> None:
        (await self.node.history(KWH)).to_arrow()


def _children_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


class _Run:
    """The measurements for one size."""

    def __init__(self, bench: Bench, meters: int, calls: int) -> None:
        self._bench = bench
        self._meters = meters
        self._calls = calls
        bench.mesh()
        (bench.folder / "rules.toml").write_text(RULES)
        self._command("rules apply rules.toml")
        self._office: Role = bench.member("office", Office)
        self._url = self._office.call("fill", meters)
        self._ids = iter(self._office.call("ids"))

    def _command(self, line: str) -> None:
        context = f"--context={self._bench.folder}/mesh/context.json"
        command = [sys.executable, "-E", "-m", "meshfold", *line.split(), context]
        done = subprocess.run(command, cwd=self._bench.folder, check=False, capture_output=True, text=True)
        if done.returncode and "confirm it with --yes" not in done.stderr:
            raise RuntimeError(done.stderr)

    def _ms(self, work: Callable[[], object], calls: int = 1) -> float:
        with self._bench.measuring("corrections") as usage:
            before_s = _children_s()
            for _ in range(calls):
                work()
            commands_s = _children_s() - before_s
        return 1e3 * (commands_s + sum(usage.processor_s.values())) / calls

    def _python_ms(self, method: str, *arguments: object) -> float:
        return self._ms(partial(self._office.call, method, *arguments))

    def _row(self, case: str, ms: float, peer: str, peer_ms: float) -> Comparison:
        return Comparison(f"{HOURS * self._meters:,} readings: {case}", "ms", ms, peer, peer_ms)

    def rows(self) -> list[Comparison]:
        """Measure the corrections before the pipeline starts, so that they include no repair."""
        self._office.call("read")
        read_ms = self._python_ms("read")
        rows = [*self._through_python(), *self._through_http()]
        why_ms = self._ms(lambda: self._command(f"why {next(self._ids)}"))
        for verb, value in (("replace", "2.0"), ("withdraw", "")):
            ms = self._ms(partial(self._command, f"route {verb} {KWH.addr.short} {next(self._ids)} {value}"))
            rows.append(self._row(f"meshfold route {verb}", ms, "meshfold why", why_ms))
        rows.append(self._row("history with corrections", self._python_ms("read"), "without", read_ms))
        return rows + self._with_pipeline()

    def _through_python(self) -> list[Comparison]:
        count = 10 * self._meters
        self._office.call("publish", 1, 0.0, True)
        plain_ms = self._python_ms("publish", count, 1.0, False)
        rows = [
            self._row(
                f"publish {count:,} {what}",
                self._python_ms("publish", count, value, True),
                "no ids",
                plain_ms,
            )
            for what, value in (("with ids", 1.0), ("repeats", 1.0), ("replacements", 2.0))
        ]

        def each_ms(method: str) -> float:
            return self._ms(lambda: self._office.call(method, next(self._ids)), self._calls)

        for method in ("look_up", "replace"):
            self._office.call(method, next(self._ids))
        why_ms = each_ms("look_up")
        return rows + [
            self._row(f"node.{verb}", each_ms(verb), "why", why_ms) for verb in ("replace", "withdraw")
        ]

    def _through_http(self) -> list[Comparison]:
        with self._bench.mesh().node("operator") as operator:
            token = operator.tokens.create("clerk", "billing").result()
        headers = {"Authorization": f"Bearer {token}"}
        url = f"{self._url}/v1/routes/{KWH.addr.short}/events"
        with httpx.Client(headers=headers, trust_env=False, timeout=WAIT_S) as client:

            def page(**query: str) -> None:
                client.get(url, params={"limit": 100, **query}).raise_for_status()

            def correct(verb: str, body: dict[str, float]) -> None:
                client.post(f"{url}/{next(self._ids)}/{verb}", json=body).raise_for_status()

            page()
            correct("replace", {"value": 2.0})
            page_ms = self._ms(page, self._calls)
            cases = {
                "replace": partial(correct, "replace", {"value": 2.0}),
                "withdraw": partial(correct, "withdraw", {}),
                "page with all versions": partial(page, replaced="true"),
            }
            return [
                self._row(f"HTTP {case}", self._ms(work, self._calls), "a page", page_ms)
                for case, work in cases.items()
            ]

    def _with_pipeline(self) -> list[Comparison]:
        def repair() -> None:
            self._office.call("replace", next(self._ids))
            self._office.call("repaired")

        def run(line: str) -> None:
            self._command(f"consumer {line}")
            self._office.call("catch_up")

        start_ms = self._python_ms("start_pipeline")
        self._office.call("follow_results")
        rows = [self._row("a replacement with its repair", self._ms(repair), "a new pipeline", start_ms)]
        show_ms = self._ms(partial(run, "show days"))
        for line in ("rewind days", "close days --until 48h", "differences days", "rewind days --yes"):
            ms = self._ms(partial(run, line))
            recomputes = not line.startswith("close")
            peer = "consumer show" + " + a new pipeline" * recomputes
            rows.append(self._row(f"consumer {line}", ms, peer, show_ms + start_ms * recomputes))
        return rows


def measure(*, quick: bool) -> list[Comparison]:
    """Measure a route with 200 readings, and one with 100,000."""
    rows: list[Comparison] = []
    for meters in METERS[:1] if quick else METERS:
        with Bench() as bench:
            rows += _Run(bench, meters, 1 if quick else CALLS).rows()
    return rows
