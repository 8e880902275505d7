"""Share a queue among three workers. A failed job is retried, and each result arrives once.

Needs: nothing.
"""

import asyncio
import subprocess
import tempfile
from pathlib import Path

import meshfold as mf
from meshfold.mesh import LocalMesh

RULES = Path(__file__).with_name("rules.toml")
jobs = mf.route("hub/math/jobs", int, retention="1d")
squares = mf.route("pool/math/squares", int, retention="1d")


async def work(name: str) -> None:
    async with mf.Node.open(name, context="queue") as node:
        async for job in node.queue("math", jobs, results=squares).consumer():
            if job.value == 4 and job.attempt == 1:
                job.nack(reason="not now")
            else:
                job.ack(job.value**2)


async def main(hub: mf.Node) -> None:
    results = hub.stream(squares)
    async with asyncio.TaskGroup() as tasks:
        workers = [tasks.create_task(work(name)) for name in ("a", "b", "c")]
        for number in range(1, 10):
            await hub.publish(jobs, number)
        print(sorted([(await anext(results)).value for _ in range(9)]))
        for worker in workers:
            worker.cancel()


folder = tempfile.TemporaryDirectory()
with folder, LocalMesh(Path(folder.name), name="queue") as mesh, mesh.node("hub") as hub:
    subprocess.run(
        ["meshfold", "rules", "apply", RULES, "--context", "queue"], check=True, stdout=subprocess.PIPE
    )
    asyncio.run(main(hub))
