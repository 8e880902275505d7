"""The web console in a real browser, while its broker, its voters, a node or its tunnel fail.

The tests that can repair what they break share one mesh with three voters.
"""

import asyncio
import contextlib
import os
import re
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Locator, Page, expect

import meshfold as mf
from mesh.tests.support.killing import killed
from mesh.tests.support.voting import NAMES, Voters
from mesh.tests.support.waiting import WAIT_S, until
from meshfold_connectors.conformance.peers import ServerProcess
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_ops.cli.status import status_of
from meshfold_ops.console.history_feed import ROWS_MAX
from meshfold_ops.console.listener import listen_on
from meshfold_ops.console.server import serve
from meshfold_ops.lookup.closed_periods import close_period
from meshfold_ops.lookup.consumers import find_consumer
from tools.screenshots import CHROMIUM, WAIT_MS, chromium, visit

pytestmark = [
    pytest.mark.slow,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.skipif(CHROMIUM is None and not os.environ.get("CI"), reason="needs Chromium"),
]
expect.set_options(timeout=WAIT_MS)

METERS = mf.route("edge/meters/kwh", int, retention="7d")
LEVELS = mf.route("edge/tank/level", int)
ODD_KEY = "<img src=x> a+b&c=?#/%2F"
KEYS = [ODD_KEY, *(f"meter-{number}" for number in range(249))]


class Tunnel:
    """A TCP proxy that can stall: it keeps its connections, and holds their bytes back."""

    def __init__(self, port: int) -> None:
        self.is_open = asyncio.Event()
        self.is_open.set()
        self._port = port

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self._port)
        await asyncio.gather(self._pass(reader, far_writer), self._pass(far_reader, writer))

    async def _pass(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        with contextlib.closing(sink), contextlib.suppress(OSError):
            while data := await source.read(65_536):
                await self.is_open.wait()
                sink.write(data)


@dataclass
class Site:
    mesh: LocalMesh
    voters: Voters
    edge: mf.Node
    operator: mf.Node
    tunnel: Tunnel
    #: the address of the console through the tunnel
    base: str
    links: list[str]

    @property
    def link(self) -> str:
        return f"{self.base}#{self.links[-1].partition('#')[2]}"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Site]:
    folder = tmp_path_factory.mktemp("site")
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(mock.patch.dict(os.environ, MESHFOLD_CONTEXTS=str(folder / "contexts")))
        mesh = stack.enter_context(LocalMesh(folder / "state", voters=NAMES, port=ServerProcess.free_port()))
        voters = Voters(mesh)
        await voters.start(*NAMES)
        stack.push_async_callback(lambda: voters.stop(*voters.nodes))
        edge = await stack.enter_async_context(mesh.node("edge"))
        begin_ns = time.time_ns() - 3 * 3600 * 10**9
        for time_ns in (begin_ns, begin_ns + 3600 * 10**9):
            for number, key in enumerate(KEYS):
                stored = edge.publish(METERS, number, key=key, time=time_ns, until="broker")
                if key == KEYS[-1]:
                    await stored
        for key in KEYS[:12]:
            edge.publish(LEVELS, 1, key=key)
        operator = await stack.enter_async_context(mf.Node("operator", mesh.context, quiet=True))
        listener = listen_on("127.0.0.1:0")
        tunnel = Tunnel(listener.getsockname()[1])
        links: list[str] = []
        links.append(await stack.enter_async_context(serve(operator, listener, links.append)))
        server = await stack.enter_async_context(await asyncio.start_server(tunnel.serve, "127.0.0.1", 0))
        stack.callback(server.close_clients)
        yield Site(
            mesh,
            voters,
            edge,
            operator,
            tunnel,
            f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/",
            links,
        )


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator[Browser]:
    async with chromium() as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def page(browser: Browser, site: Site) -> AsyncIterator[Page]:
    """A page that is logged in, and whose clock can be moved. It must not raise."""
    errors: list[object] = []
    async with await browser.new_context(timezone_id="Asia/Kolkata") as context:
        context.set_default_timeout(WAIT_MS)
        context.on("weberror", lambda error: errors.append(error.error))
        await context.clock.install()
        opened = await context.new_page()
        await visit(opened, site.link)
        yield opened
    assert not errors


def metric(page: Page, name: str) -> Locator:
    return page.locator(".metrics div", has_text=name).locator(".figure").first


def errors_on(page: Page) -> Locator:
    return page.locator("section", has_text="Open problems").locator("tr:has(.badge.bad)")


async def test_one_value_is_found_and_its_link_survives_a_reload_back_and_a_login(
    page: Page, site: Site
) -> None:
    await visit(page, f"{site.base}#/route/{METERS.text}")
    await expect(page.locator(".chart .band")).to_have_count(1)
    await expect(page.locator("main")).to_contain_text("As of")
    events: list[str] = []
    for first in range(1, 2 * len(KEYS), ROWS_MAX):
        if first > 1:
            await page.get_by_role("button", name="Older").click()
        await expect(page.locator("main")).to_contain_text(re.compile(rf"(?<!\d){first} to \d+ of 500"))
        events += await page.locator("td.last a").evaluate_all("links => links.map((link) => link.hash)")
    assert len(set(events)) == len(events) == 2 * len(KEYS)
    await page.get_by_role("button", name="Newer").click()
    await expect(page.locator("main")).to_contain_text("201 to 400 of 500")

    await page.get_by_label("Key").fill(ODD_KEY)
    await page.get_by_label("From").fill("2020-01-01T06:00")
    await page.get_by_role("button", name="Show", exact=True).click()
    keys = page.locator("td.field a")
    await expect(keys).to_have_text([ODD_KEY] * 2)
    assert await page.locator("main img, .chart .band").count() == 0
    selected = page.url
    await page.get_by_label("to", exact=True).fill("2019-01-01T06:00")
    await page.get_by_role("button", name="Show", exact=True).click()
    await expect(page.get_by_role("alert")).to_contain_text("ends at 1 Jan 2019, 06:00:00")
    await page.go_back()
    await expect(keys).to_have_text([ODD_KEY] * 2)

    await page.evaluate("localStorage.clear()")
    await page.reload()
    await expect(page.locator("h1")).to_contain_text("locked")
    await page.wait_for_function("localStorage.getItem('wanted')")
    second = await page.context.new_page()
    await second.goto(site.link)
    for window in (page, second):
        await expect(window.locator("td.field a")).to_have_text([ODD_KEY] * 2)
        await expect(window.get_by_label("From")).to_have_value("2020-01-01T06:00")
        assert window.url == selected


async def test_five_windows_are_live_together_also_after_show_more(page: Page, site: Site) -> None:
    windows = [page, *[await page.context.new_page() for _ in range(4)]]
    for window in windows:
        await window.goto(f"{site.base}#/live/{LEVELS.text}")
        await window.get_by_role("button", name="Latest by key").click()
    await page.get_by_role("button", name="Show more").click()
    site.edge.publish(LEVELS, 4711, key="meter-0")
    for window in windows:
        await expect(window.get_by_role("row", name="meter-0")).to_contain_text("4711")


async def test_a_corrected_result_leads_to_its_earlier_value_and_a_withdrawn_one_leaves(
    page: Page, site: Site
) -> None:
    kwh = mf.route("edge/bill/kwh", int, retention="7d")
    hours = mf.route("edge/bill/hours", int, retention="7d")
    hour_ns = 3600 * 10**9
    begin_ns = (time.time_ns() // hour_ns - 3) * hour_ns
    hourly = site.edge.pipe(kwh).tumbling_window("1h", aggregate=mf.sum_())
    bill = await hourly.into(hours, name="bill").ready(WAIT_S)
    for value, key, time_ns in ((10, "a", begin_ns), (20, "b", begin_ns), (1, "a", begin_ns + 2 * hour_ns)):
        await site.edge.publish(kwh, value, key=key, time=time_ns, id=value, until="processed")
    await visit(page, f"{site.base}#/live/{hours.text}")
    final = page.locator("tr:not(:has(.provisional))")
    values, marks = final.locator("td.number"), final.locator("td.last .badge")
    await expect(values).to_have_count(2)

    await site.edge.publish(kwh, 4, key="a", time=begin_ns + 1)
    await site.edge.withdraw(kwh, id=20, key="b", time=begin_ns)
    await expect(values).to_have_text(["14"])
    await expect(page.locator(".chart .mark.corrected")).to_have_count(1)
    await close_period(site.operator, await find_consumer(site.operator, "bill"), begin_ns + hour_ns)
    await page.get_by_role("link", name="History", exact=True).click()
    await expect(page.locator("main")).to_contain_text("As of")
    await expect(marks).to_have_text(["corrected", "closed"])
    await expect(values).to_have_text(["14"])

    await page.get_by_role("link", name="corrected").click()
    versions = page.locator("section", has_text="Versions").locator("tbody tr")
    await expect(versions.locator("td:nth-child(2)")).to_have_text(["10 replaced", "14"])
    await expect(versions.last).to_contain_text(f"with {kwh.text} a4")
    await expect(page.locator(".tree .event").first).to_contain_text("correctedclosed")
    await visit(page, f"{site.base}#/live/{hours.text}")
    await page.get_by_role("button", name="Latest by key").click()
    await expect(page.locator("td.field a")).to_have_text(["a"])
    await visit(page, f"{site.base}#/consumer/bill/edge")
    await expect(page.locator(".metrics div", has_text="Pending repairs").locator("dd")).to_have_text("0")
    await expect(page.locator(".head")).to_contain_text("are closed")
    await bill.close()


async def test_figures_age_while_the_tunnel_stalls(page: Page, site: Site) -> None:
    await expect(metric(page, "Dead letters")).to_have_attribute("data-state", "current")
    await visit(page, f"{site.base}#/health")
    await page.locator(".age").first.wait_for()
    site.tunnel.is_open.clear()
    try:
        await page.clock.fast_forward(40_000)
        await expect(page.get_by_role("status")).to_contain_text("The console does not respond")
        await expect(page.locator(".age").first).to_have_text(re.compile(r"^([4-9]\d|1\d\d) s"))
        assert await page.locator(".figure[data-state=current]").count() == 0
        await expect(page.get_by_role("row", name="edge")).to_contain_text("unknown")
    finally:
        site.tunnel.is_open.set()
    await page.clock.fast_forward(3000)
    await expect(page.get_by_role("status")).to_have_count(0)
    await expect(page.get_by_role("row", name="edge").locator(".figure")).to_have_attribute(
        "data-state", "current"
    )


async def test_a_lost_majority_is_one_problem_and_history_loads_when_it_returns(
    page: Page, site: Site
) -> None:
    await visit(page, f"{site.base}#/problems")
    await site.voters.stop(*NAMES[1:])
    try:
        await expect(
            errors_on(page)
            .locator("li", has_text="edge: it hears no majority")
            .or_(errors_on(page).locator("li", has_text="edge: no voter has confirmed"))
        ).to_be_visible()
        await expect(errors_on(page)).to_have_text(
            [re.compile("control has no leader.*voter hub-2 does not respond")]
        )
        await page.goto(f"{site.base}#/history/{METERS.text}")
        # A busy machine can add a problem for a while.
        problems: list[str] = []
        async with asyncio.timeout(WAIT_S):
            while len(problems) != 1:
                problems = (await status_of(site.operator)).problems
        assert problems[0].startswith("control has no leader")
        await expect(page.get_by_role("alert")).to_contain_text("control has no leader")
    finally:
        await site.voters.start(*NAMES[1:])
    await expect(page.locator("h2", has_text="500 stored events")).to_be_visible()


async def test_a_stopped_broker_is_one_problem_and_no_node_is_blamed(page: Page, site: Site) -> None:
    await expect(metric(page, "Dead letters")).to_have_attribute("data-state", "current")
    site.mesh.server.stop()
    try:
        await expect(page.get_by_role("status")).to_contain_text("The broker is unreachable")
        await expect(metric(page, "Dead letters")).to_have_attribute("data-state", "stale")
        await page.get_by_role("link", name="Problems").click()
        await expect(errors_on(page)).to_have_text([re.compile("the broker is unreachable")])
    finally:
        await asyncio.to_thread(site.mesh.restart_server)
    await expect(page.get_by_role("status")).to_have_count(0)
    await expect(errors_on(page)).to_have_count(0)


async def test_what_a_killed_node_has_left_is_stale_or_unknown(browser: Browser, tmp_path: Path) -> None:
    orders, speed = mf.route("till/sales/orders", int, retention="1d"), mf.route("till/belt/speed", int)
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(mock.patch.dict(os.environ, MESHFOLD_CONTEXTS=str(tmp_path / "contexts")))
        mesh = stack.enter_context(LocalMesh(tmp_path / "state"))
        await stack.enter_async_context(mesh.node("hub"))
        till = await stack.enter_async_context(mesh.node("till"))
        operator = await stack.enter_async_context(mf.Node("operator", mesh.context, quiet=True))
        link = await stack.enter_async_context(serve(operator, listen_on("127.0.0.1:0"), lambda _: None))
        base = link.partition("#")[0]
        page = await stack.enter_async_context(await browser.new_page())
        await visit(page, link)

        @till.on(orders, retry=mf.Retry(0))
        async def book(order: int) -> None:
            raise LookupError(order)

        await till.publish(orders, 1, until="processed")
        await till.bridge.share(speed).ready(WAIT_S)
        till.publish(speed, 1001)
        await visit(page, f"{base}#/live/{speed.text}")
        await expect(page.locator("td .name")).to_have_text("1001")
        bridge = operator.bridge.read(speed)
        await visit(page, f"{base}#/map")
        await expect(metric(page, "Dead letters")).to_have_text("1")
        await until(lambda: bridge.state == "closed")
        till.publish(speed, 1002)
        await killed(till)

        await expect(metric(page, "Dead letters")).to_have_attribute("data-state", "stale")
        await expect(page.locator(".box", has_text="till")).to_contain_text("dead letters (stale) 1")
        await expect(metric(page, "Dead letters")).to_have_text("1")
        await visit(page, f"{base}#/live/{speed.text}")
        await expect(page.locator("main")).to_contain_text("its values are unknown")
        await visit(page, f"{base}#/routes")
        await expect(page.get_by_role("row", name=orders.text).locator("td.number")).to_have_text(["–"] * 4)
