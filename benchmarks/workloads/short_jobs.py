"""Short jobs of a queue with its defaults, beside a work queue of JetStream that is fetched one at a time."""

import json
from typing import Final

import nats

import meshfold as mf
from benchmarks.workloads.bench import WAIT_S, Bench, Comparison, Member
from benchmarks.workloads.kiln import Reading, reading

__all__ = ("measure",)

JOBS: Final = mf.route("plant/kiln/jobs", Reading, retention="1d")
WARM_UP: Final = 50


class Plant(Member):
    """Stores the jobs."""

    async def fill(self, count: int) -> None:
        shared = await self.node.bridge.share(JOBS).ready(WAIT_S)
        self.node.bridge.graph.publish_many(JOBS, [reading(number) for number in range(count)])
        await shared.reached("broker", WAIT_S)


class Ours(Member):
    """Runs the queue, and its only consumer."""

    def open(self) -> None:
        self._jobs = aiter(self.node.queue("jobs", JOBS).consumer())

    async def work(self, count: int) -> None:
        for left in reversed(range(count)):
            job = await anext(self._jobs)
            assert job.value.machine
            settled = job.ack()
            if not left:
                await settled


class Peer:
    """Also stores the jobs."""

    async def fill(self, url: str, count: int) -> None:
        stream = (await nats.connect(url)).jetstream(timeout=WAIT_S)
        await stream.add_stream(name="jobs", subjects=["jobs"], retention="workqueue")
        for number in range(count):
            await stream.publish("jobs", json.dumps(vars(reading(number))).encode())
        self._jobs = await stream.pull_subscribe("jobs", "workers")

    async def work(self, count: int) -> None:
        for _ in range(count):
            (job,) = await self._jobs.fetch(1, timeout=WAIT_S)
            assert json.loads(job.data)["machine"]
            await job.ack()


def measure(*, quick: bool) -> list[Comparison]:
    """Measure the worker, and all processes."""
    count = 20 if quick else 2000
    with Bench() as bench:
        worker = bench.member("worker", Ours)
        plant = bench.member("plant", Plant)
        worker.call("open")
        plant.call("fill", WARM_UP)
        worker.call("work", WARM_UP)
        with bench.measuring("queue-meshfold") as ours:
            plant.call("fill", count)
            worker.call("work", count)
        del ours.processor_s["plant"]
    with Bench() as bench:
        worker = bench.role("worker", Peer)
        worker.call("fill", bench.plain_broker(), WARM_UP + count)
        worker.call("work", WARM_UP)
        with bench.measuring("queue-jetstream") as theirs:
            worker.call("work", count)
    our_us, their_us = (usage.processor_s["worker"] / count * 1e6 for usage in (ours, theirs))
    return [
        Comparison("a short job: the worker", "µs", our_us, "JetStream", their_us),
        Comparison(
            "a short job: all processes", "µs", ours.us_each(count), "JetStream", theirs.us_each(count)
        ),
    ]
