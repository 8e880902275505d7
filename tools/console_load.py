"""Measure the CPU time of `meshfold ui` and of the browser, with a view of a large mesh open.

Prints one JSON document.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import os
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import psutil
from playwright.async_api import Page

from meshfold.core import Schema, route
from meshfold_core.concurrency.tasks import cancel_and_wait
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_ops.console.poller import WATCH_S
from tools.screenshots import WAIT_MS, chromium, visit

#: The page parses one JSON line for each update.
COUNT_UPDATES = """() => {
  const parse = JSON.parse;
  window.ages = [];
  JSON.parse = (text) => {
    const line = parse(text);
    const shown = [...document.querySelectorAll(".age")].slice(0, 10);
    if (line.set?.now) ages.push(Math.max(0, ...shown.map((age) => age.dataset.seconds)));
    return line;
  };
}"""


def say(step: str) -> None:
    """Print the progress."""
    sys.stderr.write(f"{time.strftime('%X')} {step}\n")


async def fill(stack: contextlib.AsyncExitStack, mesh: LocalMesh, options: argparse.Namespace) -> None:
    """Start nodes that form a tree. Each route has one reader, and the routes get events in turn."""
    names = ["hub", *(f"node-{number:02}" for number in range(1, options.nodes))]
    nodes = [await stack.enter_async_context(mesh.node(name)) for name in names]
    publishers: list[Callable[[float], object]] = []
    for place in range(1, options.nodes):
        owner = nodes[place]
        reader = nodes[(place - 1) // options.fan_in]
        say(f"sharing the routes of {owner.name}")
        for number in range(place - 1, options.routes, options.nodes - 1):
            loaded = route(owner.name, "load", f"r{number}", schema=Schema.float())
            owner.bridge.share(loaded)
            owner.bridge.graph.publish(loaded, 1.0)
            reader.bridge.read(loaded)
            publishers.append(partial(owner.bridge.graph.publish, loaded))
        await asyncio.sleep(0.1)

    async def keep_publishing() -> None:
        for publish in itertools.cycle(random.Random(7).sample(publishers, len(publishers))):
            publish(time.monotonic())
            await asyncio.sleep(0.02)

    stack.push_async_callback(cancel_and_wait, [asyncio.create_task(keep_publishing())])


async def sample(page: Page, console: psutil.Process, seconds: int) -> dict[str, float]:
    """Return the shares of a core in percent, the updates per second, and the median age of the oldest
    measurement at the top of the page.
    """
    browser = [child for child in psutil.Process().children(recursive=True) if "chrom" in child.name()]
    await page.evaluate("ages.length = 0")
    begun = time.monotonic()
    for process in (console, *browser):
        process.cpu_percent()
    await asyncio.sleep(seconds)
    shares = console.cpu_percent(), sum(process.cpu_percent() for process in browser if process.is_running())
    ages = await page.evaluate("ages")
    return {
        "console_percent": shares[0],
        "browser_percent": round(shares[1], 1),
        "updates_per_s": round(len(ages) / (time.monotonic() - begun), 1),
        "age_s": statistics.median(ages),
    }


async def measure(folder: Path, options: argparse.Namespace) -> dict[str, dict[str, float]]:
    """Return the measurements of each view."""
    os.environ["MESHFOLD_CONTEXTS"] = str(folder / "contexts")
    async with contextlib.AsyncExitStack() as stack:
        page = await (await stack.enter_async_context(chromium())).new_page()
        say("starting the nodes")
        await fill(stack, stack.enter_context(LocalMesh(folder / "state")), options)
        say("starting the console")
        ui = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "meshfold", "ui", "--json", stdout=asyncio.subprocess.PIPE
        )
        stack.push_async_callback(ui.wait)
        stack.callback(ui.terminate)
        assert ui.stdout is not None
        await visit(page, json.loads(await ui.stdout.readline())["url"])
        say("waiting for all routes")
        await page.get_by_text(f"{options.routes:,}", exact=True).first.wait_for(timeout=WAIT_MS)
        await page.evaluate(COUNT_UPDATES)
        metrics: dict[str, dict[str, float]] = {}
        for view in options.view or ["map"]:
            say(f"measuring {view}")
            await visit(page, f"{page.url.partition('#')[0]}#/{view}")
            await asyncio.sleep(WATCH_S)  # until the console has forgotten the previous view
            metrics[view] = await sample(page, psutil.Process(ui.pid), options.seconds)
            if options.pictures:
                await page.screenshot(path=options.pictures / f"{view.partition('/')[0]}.png")
        return metrics


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    for option, default in (("--nodes", 30), ("--routes", 2000), ("--fan-in", 5), ("--seconds", 20)):
        parser.add_argument(option, type=int, default=default)
    parser.add_argument("--pictures", type=Path, help="also write screenshots to this folder")
    parser.add_argument("--view", action="append", help="such as map, routes or route/node-01/load/r0")
    with tempfile.TemporaryDirectory() as temporary:
        sys.stdout.write(json.dumps(asyncio.run(measure(Path(temporary), parser.parse_args()))) + "\n")
