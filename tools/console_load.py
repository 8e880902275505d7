"""Measure the processor time of `meshfold ui` and of the browser, with the map of a large mesh open. Prints one JSON document."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import sys
import tempfile
import time
from pathlib import Path

import psutil
from meshfold.core import Schema, route
from meshfold.mesh.local import LocalMesh
from screenshots import WAIT_MS, chromium, visit


def say(step: str) -> None:
    """Print the progress."""
    sys.stderr.write(f"{time.strftime('%X')} {step}\n")


async def fill(stack: contextlib.AsyncExitStack, mesh: LocalMesh, count: int, routes: int) -> None:
    """Start nodes that form a tree. Each route has one event and one reader."""
    names = ["hub", *(f"node-{number:02}" for number in range(1, count))]
    nodes = [await stack.enter_async_context(mesh.node(name)) for name in names]
    for number in range(routes):
        place = 1 + number % (count - 1)
        one = route(names[place], "load", f"r{number}", schema=Schema.float())
        nodes[place].share(one)
        nodes[place].graph.publish(one, 1.0)
        nodes[(place - 1) // 5].read(one)
        if place == 1:
            await asyncio.sleep(0.1)


async def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the updates per second, and the shares of a core in percent."""
    os.environ["MESHFOLD_CONTEXTS"] = str(folder / "contexts")
    async with contextlib.AsyncExitStack() as stack:
        page = await (await stack.enter_async_context(chromium())).new_page()
        say("starting the nodes")
        await fill(stack, stack.enter_context(LocalMesh(folder / "state")), options.nodes, options.routes)
        say("starting the console")
        ui = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "meshfold.mesh", "ui", "--json", stdout=asyncio.subprocess.PIPE
        )
        stack.push_async_callback(ui.wait)
        stack.callback(ui.terminate)
        assert ui.stdout is not None
        await visit(page, json.loads(await ui.stdout.readline())["url"])
        say("waiting for all routes")
        await page.get_by_text(f"{options.routes:,}", exact=True).first.wait_for(timeout=WAIT_MS)
        say("measuring")
        # The page parses one JSON line for each update.
        await page.evaluate(
            "window.updates = 0; const parse = JSON.parse; JSON.parse = (text) => (updates++, parse(text)); 0"
        )
        browser = [one for one in psutil.Process().children(recursive=True) if "chrom" in one.name()]
        console, begun = psutil.Process(ui.pid), time.monotonic()
        for process in (console, *browser):
            process.cpu_percent()
        await asyncio.sleep(options.seconds)
        found = {
            "console_percent": console.cpu_percent(),
            "browser_percent": round(sum(one.cpu_percent() for one in browser if one.is_running()), 1),
            "updates_per_s": round(await page.evaluate("updates") / (time.monotonic() - begun), 1),
        }
        if options.picture:
            await page.screenshot(path=options.picture, full_page=True)
        return found


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    for option, default in (("--nodes", 30), ("--routes", 2000), ("--seconds", 20)):
        parser.add_argument(option, type=int, default=default)
    parser.add_argument("--picture", help="also write a screenshot to this file")
    with tempfile.TemporaryDirectory() as temporary:
        sys.stdout.write(json.dumps(asyncio.run(measure(Path(temporary), parser.parse_args()))) + "\n")
