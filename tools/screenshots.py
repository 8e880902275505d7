"""Take the screenshots of the console for the README and the manual. Needs Chromium or Chrome on the PATH.

python -m tools.screenshots [FOLDER]      the default is docs/images
"""

import asyncio
import contextlib
import json
import shutil
import sys
import tempfile
from collections.abc import AsyncGenerator
from pathlib import Path

from playwright.async_api import Browser, Page, async_playwright
from playwright.async_api import TimeoutError as BrowserTimeout

from tools.network_lock import network_lock
from tools.sample_depots import fares, running_depots
from tools.sample_plant import running_plant
from tools.sample_shop import running_shop

ROOT = Path(__file__).resolve().parent.parent
IMAGES = ROOT / "docs/images"
CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
FLAGS = (
    "--disable-gpu",
    "--disable-quic",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)
WAIT_MS = 90_000
#: Seconds in which the chart fills.
CHART_S = 12.0
VANS = 200
SITES = 30
#: Seconds in which the measurements of a new view become fresh.
SETTLE_S = 2.0
#: Replaces each line of one feed as the page parses it.
REPLACE_FEED = """(() => {
  const parse = JSON.parse;
  const [name, recorded] = [%s, %s];
  JSON.parse = (text) => {
    const line = parse(text);
    return line?.feed?.startsWith(`${name} `) ? { feed: line.feed, sent: line.sent, ...recorded } : line;
  };
})()"""


@contextlib.asynccontextmanager
async def chromium() -> AsyncGenerator[Browser]:
    """Run a browser that can reach only loopback."""
    with contextlib.ExitStack() as held:
        await asyncio.to_thread(held.enter_context, network_lock(changes_interfaces=False))
        async with (
            async_playwright() as driver,
            await driver.chromium.launch(executable_path=CHROMIUM, args=FLAGS) as browser,
        ):
            yield browser


async def visit(page: Page, url: str) -> None:
    """Open a view, and wait until the mesh has answered it."""
    await page.goto(url)
    try:
        await page.locator("main:has(h1):not(:has([aria-busy]))").wait_for(timeout=WAIT_MS)
    except BrowserTimeout as error:
        error.add_note(f"the page shows: {await page.locator('body').inner_text()!r}")
        for message in await page.console_messages():
            error.add_note(f"the browser has logged: {message.text}")
        raise


async def simulated(program: str, *numbers: int) -> bytes:
    """Return what a module of `tools` prints. A simulation needs a process of its own."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", f"tools.{program}", *map(str, numbers), cwd=ROOT, stdout=asyncio.subprocess.PIPE
    )
    lines, _ = await process.communicate()
    if process.returncode:
        raise RuntimeError(f"the simulation {program} has failed")
    return lines


async def polled_fleet(vans: int, *, silent: int) -> bytes:
    """Return what `sample_fleet.py` prints."""
    return await simulated("sample_fleet", vans, silent)


async def replace_feed(page: Page, name: str, line: bytes) -> None:
    """Replace a feed with a line that a simulation has printed, from the next load of the page on."""
    await page.add_init_script(REPLACE_FEED % (json.dumps(name), line.decode()))


async def show_fleet(page: Page, url: str, fleet: bytes) -> None:
    """Load the console with the result of `polled_fleet` in the place of its own mesh."""
    await replace_feed(page, "mesh", fleet)
    await page.goto("about:blank")
    await visit(page, url)


async def take_sites(page: Page, base: str, images: Path, lines: bytes) -> None:
    """Write the pictures of what `sample_sites.py` has printed."""
    mesh, gateway, consumers = lines.splitlines(keepends=True)
    await replace_feed(page, "node", gateway)
    await replace_feed(page, "consumers", consumers)
    await show_fleet(page, f"{base}#/map", mesh)
    await page.locator(".fleet summary").click()
    await page.locator(".tile").first.wait_for()
    await page.screenshot(path=images / "console-roles.png", full_page=True)
    await visit(page, f"{base}#/consumers/site-1")
    await page.screenshot(path=images / "console-gateway.png", full_page=True)


async def take_incident(page: Page, base: str, images: Path) -> None:
    """Write the pictures of `sample_depots.py`."""
    await visit(page, f"{base}#/consumer/fares/centre")
    await page.locator("section", has_text="Waiting for").get_by_role("row", name="depot-west").wait_for()
    await asyncio.sleep(SETTLE_S)
    await page.screenshot(path=images / "console-consumer.png", full_page=True)
    await visit(page, f"{base}#/route/{fares.text}")
    await page.screenshot(path=images / "console-results.png", full_page=True)


async def take(images: Path, state: Path) -> None:
    """Write a picture of each view."""
    fleet = await polled_fleet(VANS, silent=3)
    sites = await simulated("sample_sites", SITES)
    async with chromium() as browser, running_plant(state) as plant:
        page = await browser.new_page(viewport={"width": 1280, "height": 600}, device_scale_factor=1.5)
        page.set_default_timeout(WAIT_MS)
        page.on("console", lambda message: report(message.text))
        page.on("pageerror", report)
        await visit(page, plant.links[-1])
        for view, url in (await plant.pages()).items():
            await page.emulate_media(color_scheme="dark" if view in ("map", "live") else "light")
            await visit(page, url)
            await asyncio.sleep(CHART_S if view == "live" else SETTLE_S)
            await page.screenshot(path=images / f"console-{view}.png", full_page=view != "access")
        base = page.url.partition("#")[0]
        await page.emulate_media(color_scheme="light")
        async with running_shop(plant.mesh, ["EUR", "NOK", "EUR", "CHF"]):
            await visit(page, f"{base}#/problems")
            await page.get_by_text("2 dead letters").wait_for(timeout=WAIT_MS)
            await page.locator("tr:has-text('the handler book') summary").click()
            await page.locator("section:has-text('2 dead letters') summary").first.click()
            await asyncio.sleep(SETTLE_S)
            await hide_folder(page)
            await page.screenshot(path=images / "console-problems.png", full_page=True)
        async with running_depots(plant.mesh):
            await take_incident(page, base, images)
        await show_fleet(page, f"{base}#/map", fleet)
        await page.screenshot(path=images / "console-fleet.png", full_page=True)
        await take_sites(page, base, images, sites)
        await page.close()


async def hide_folder(page: Page) -> None:
    """Remove the folder of this repository from the tracebacks on a page."""
    script = (
        "(all, folder) => all.forEach((pre) => { pre.firstChild.data ="
        " pre.firstChild.data.replaceAll(folder, '') })"
    )
    await page.locator("pre").evaluate_all(script, f"{ROOT}/")


def report(problem: object) -> None:
    """Print what the browser complains about."""
    sys.stderr.write(f"browser: {problem}\n")


if __name__ == "__main__":
    if CHROMIUM is None:
        sys.exit("screenshots: install Chromium or Chrome")
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(take(Path(sys.argv[1]) if sys.argv[1:] else IMAGES, Path(temporary)))
