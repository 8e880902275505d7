"""The web console in a real browser, on a real mesh."""

import os
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, expect

from meshfold.core import Action, Schema, route
from meshfold.mesh import Node
from meshfold.security import Capability
from meshfold_mesh.telemetry import TelemetrySettings
from meshfold_ops.console.listener import listen_on
from meshfold_ops.console.server import serve
from tools.sample_depots import BOROUGHS, LATE, UNKNOWN, fares, running_depots
from tools.sample_plant import EARLIER_PARTS, Plant, celsius, parts, running_plant
from tools.sample_shop import running_shop
from tools.screenshots import (
    CHROMIUM,
    WAIT_MS,
    chromium,
    polled_fleet,
    replace_feed,
    show_fleet,
    simulated,
    visit,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.skipif(CHROMIUM is None and not os.environ.get("CI"), reason="needs Chromium"),
]
FAINT_TEXTS = Path(__file__).with_name("console_contrast.js").read_text()
SHOWS = {
    "map": "leads line-7",
    "routes": "plaintext",
    "live": "size.width_mm",
    "history": "stored events",
    "sites": "weather/roof/rain",
    "rules": "in force",
    "problems": "no paper",
    "why": celsius.text,
    "consumers": "3 queued",
    "access": "panel may not OWN",
    "health": "gateway-2",
}
expect.set_options(timeout=WAIT_MS)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def plant(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Plant]:
    async with running_plant(tmp_path_factory.mktemp("plant")) as running:
        yield running


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator[Browser]:
    async with chromium() as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def page(browser: Browser, plant: Plant) -> AsyncIterator[Page]:
    """A page that is logged in. It must not log anything, or ask another server."""
    complaints: list[object] = []
    urls: list[str] = []
    async with await browser.new_page() as opened:
        opened.set_default_timeout(WAIT_MS)
        opened.on("console", lambda message: complaints.append(message.text))
        opened.on("pageerror", lambda error: complaints.append(error))
        opened.on("request", lambda request: urls.append(request.url))
        await visit(opened, plant.links[-1])
        yield opened
    assert not complaints
    assert all(url.startswith(plant.links[0].partition("#")[0]) for url in urls)


@pytest.mark.soak("renders every view at every width and in every theme")
async def test_every_view_has_a_url_and_is_readable_at_every_width_and_theme(
    page: Page, plant: Plant
) -> None:
    pages = {"problems": f"{page.url.partition('#')[0]}#/problems"} | await plant.pages()
    for view, url in pages.items():
        await visit(page, url)
        await expect(page.locator("main")).to_contain_text(SHOWS[view])
        if view in ("map", "routes", "health"):
            await expect(page.locator(".age").first).to_have_text(re.compile(r"\d s"))
        for width, theme in ((375, "dark"), (1024, "light"), (2560, "dark")):
            await page.set_viewport_size({"width": width, "height": 800})
            await page.emulate_media(color_scheme=theme)
            assert await page.evaluate("document.documentElement.scrollWidth") <= width, view
            assert await page.evaluate(FAINT_TEXTS) == [], (view, theme)
    await page.locator("h1").evaluate("title => title.style.color = '#444'")
    assert await page.evaluate(FAINT_TEXTS) == ["Map"]


async def choose(page: Page, selector: str) -> None:
    """Press Tab until an element has the focus, then Enter."""
    await page.locator(selector).first.wait_for()
    for _ in range(60):
        await page.keyboard.press("Tab")
        if await page.locator(f"{selector}:focus-visible").count():
            return await page.keyboard.press("Enter")
    raise AssertionError(f"the keyboard does not reach {selector}")


async def test_the_keyboard_leads_from_the_map_to_the_causes_of_a_value(page: Page) -> None:
    await choose(page, ".bar button")
    await choose(page, "a[href='#/routes/panel']")
    await choose(page, "a[href='#/route/panel/thermal/too-hot']")
    await choose(page, "a[href^='#/why/']")
    await expect(page.locator(".tree")).to_contain_text(celsius.text)
    await page.reload()
    await expect(page.locator("h1")).to_have_text("Why")
    await expect(page.locator("html")).to_have_css("color-scheme", "dark")


async def test_values_are_live_and_never_markup_and_a_grant_can_be_revoked(page: Page, plant: Plant) -> None:
    notes = route("guest", "log", "notes", schema=Schema.str())
    base = page.url.partition("#")[0]
    async with Node("guest", plant.mesh.context, telemetry=TelemetrySettings(on=True)) as guest:
        await guest.bridge.share(notes).ready(60)
        await visit(page, f"{base}#/route/{notes.text}")
        for text in ("<img src=x onerror=alert(1)>", "second"):
            guest.bridge.graph.publish(notes, text, key=text)
            await expect(page.locator("main")).to_contain_text(text)
        assert await page.locator("main img").count() == 0
        await visit(page, f"{base}#/why/{guest.bridge.graph.latest(notes).id}")
        await expect(page.locator("tr:has(.span)").first).to_contain_text("guest")
    await visit(page, f"{base}#/access/guest")
    page.once("dialog", lambda dialog: dialog.accept())
    await page.get_by_role("button", name="Revoke").first.click()
    await expect(page.locator("main")).to_contain_text("revoked")


async def test_the_page_of_a_queue_shows_its_jobs(page: Page, plant: Plant) -> None:
    jobs = route("packer", "in", "boxes", schema=Schema.int(), retention="7d")
    plant.mesh.grant("packer", Capability(Action.OWN, "state.internal.consumers.packing.>"))
    async with plant.mesh.node("packer") as packer:
        packer.bridge.share(jobs)
        packer.bridge.graph.publish_many(jobs, [1, 2, 3])
        packer.queue("packing", jobs, lease=30.0)
        await page.get_by_role("link", name="Consumers", exact=True).click()
        await page.get_by_role("link", name="packing").click()
        await expect(page.locator(".box.queue .value")).to_have_text(["3", "0", "3 jobs"])


async def test_the_map_leads_to_the_stages_gaps_and_results_of_a_pipeline(page: Page, plant: Plant) -> None:
    async with running_depots(plant.mesh):
        centre = page.locator(
            ".box", has_text=re.compile(rf"centre.*late {LATE}.*dead letters {UNKNOWN}", re.DOTALL)
        )
        await expect(page.locator(".metrics div", has_text="late").locator("dd.warn")).to_be_visible()
        await centre.click()
        await page.get_by_role("link", name="fares", exact=True).click()
        await expect(page.locator(".box.stage .title")).to_have_text(["key_by", "window"])
        await expect(page.locator(".box.warn")).to_contain_text(
            re.compile(rf"in \d+\nout \d+\nlate {LATE}\nstate 3 keys")
        )
        await expect(page.locator(".metrics div", has_text="Watermark")).to_contain_text(":")
        await expect(page.get_by_role("row", name="dropped as late")).to_contain_text("filled")
        await expect(page.get_by_role("row", name="became dead letters")).to_contain_text("depot-east")
        letters = page.locator("section", has_text=f"{UNKNOWN} dead letters")
        await letters.locator("summary").first.click()
        await expect(letters.locator("pre")).to_contain_text("264")
        for width, theme in ((375, "dark"), (1280, "light")):
            await page.set_viewport_size({"width": width, "height": 800})
            await page.emulate_media(color_scheme=theme)
            assert await page.evaluate("document.documentElement.scrollWidth") <= width
            assert await page.evaluate(FAINT_TEXTS) == []

        await page.locator(".box.route", has_text=fares.text).click()
        await expect(page.locator("th").first).to_have_text("Window start")
        await expect(page.locator(".chart .mark")).to_have_count(2)
        await expect(page.locator("td .name.provisional").first).to_have_css("font-style", "italic")
        assert await page.evaluate(FAINT_TEXTS) == []
        history = page.url
        for mark in ("provisional", "tainted"):
            await page.get_by_role("row", name=mark).first.get_by_role("link", name="Why?").click()
            await expect(page.locator(".tree .event").first).to_contain_text(mark)
            await visit(page, history)
        late = page.get_by_role("row").filter(has=page.get_by_role("link", name=BOROUGHS[0], exact=True))
        await late.nth(-2).get_by_role("link", name="Why?").click()
        await expect(page.locator("section", has_text="What it lacks")).to_contain_text("Input came late")
        await expect(page.locator("section", has_text="What it lacks").locator("td").first).to_contain_text(
            ":"
        )
        await visit(page, f"{history.partition('#')[0]}#/live/{fares.text}")
        await expect(page.get_by_role("row", name="provisional").first).to_be_visible()
        await page.get_by_role("link", name="Problems").click()
        await expect(page.locator(".consequences").first).to_contain_text("As a result")


async def test_a_pipeline_says_whom_it_waits_for_and_how_far_its_rewind_is(page: Page) -> None:
    documents = (await simulated("sample_depots")).splitlines(keepends=True)
    base = page.url.partition("#")[0]
    await replace_feed(page, "consumer", documents[0])
    await page.goto("about:blank")
    await visit(page, f"{base}#/consumer/fares/centre")
    await expect(page.locator("section:has(h2:text('Waiting for')) td").first).to_have_text("depot-west")
    assert await page.get_by_label("Progress of the rewind").count() == 0
    await replace_feed(page, "consumer", documents[1])
    await page.reload()
    await expect(page.get_by_label("Progress of the rewind")).to_have_attribute(
        "value", re.compile(r"^0\.\d")
    )


async def test_a_route_shows_the_queue_and_the_losses_of_a_slow_stream(page: Page, plant: Plant) -> None:
    counts = route("counter", "in", "counts", schema=Schema.int())
    reader = plant.nodes["hub"]
    async with plant.mesh.node("counter") as counter:
        await counter.bridge.share(counts).ready(60)
        changes = (
            reader.bridge.graph.pipe(counts)
            .distinct()
            .into(route("hub", "in", "changes", schema=Schema.int()))
        )
        with changes, reader.bridge.graph.stream(counts, capacity=3):
            bridge = await reader.bridge.read(counts).ready(60)
            counter.bridge.graph.publish_many(counts, [1] * 10)
            await visit(page, f"{page.url.partition('#')[0]}#/route/{counts.text}")
            cells = page.locator("table", has_text="Delivered").locator("td")
            await expect(cells.nth(3)).to_have_text("3")
            await expect(cells.nth(5)).to_have_text("overflow_oldest (stream) 7")
            await bridge.close()


async def test_the_map_shows_a_linked_site_with_its_traffic(page: Page) -> None:
    await expect(page.locator(".box", has_text="site · current")).to_contain_text("head-office")
    await expect(page.get_by_label("To head-office: 1 route")).to_have_text(re.compile(r"[1-9].*/s"))
    await page.locator(".box", has_text="head-office").click()
    lane = page.get_by_role("row", name="outgoing weather/roof/rain")
    await expect(lane.locator("td").nth(2)).to_have_text(re.compile(r"^[1-9]"))
    await expect(page.get_by_role("row", name="head-office")).to_contain_text("current")


async def test_a_traceback_is_text_and_a_dead_letter_is_redriven_with_a_click(
    page: Page, plant: Plant
) -> None:
    markup = "<img src=x onerror=alert(1)>"
    async with running_shop(plant.mesh, [markup]) as billing:
        await page.get_by_role("link", name="Problems").click()
        raised = page.get_by_role("row", name="the handler book of shop/sales/orders").filter(
            has=page.locator("pre")
        )
        await raised.locator("summary").click()
        await expect(raised.locator("pre")).to_contain_text(
            re.compile(f"in in_euros.*{re.escape(markup)}", re.DOTALL)
        )
        await expect(page.locator("tr:has(pre)", has_text="the sink ledger")).to_contain_text("in open")
        letters = page.locator("section", has_text="book at billing: 1 dead letter")
        await letters.locator("summary").click()
        await expect(letters.locator("pre")).to_contain_text(f"'currency': '{markup}'")
        assert await page.locator("main img").count() == 0
        billing.rates[markup] = 2.0
        page.once("dialog", lambda dialog: dialog.accept())
        await letters.get_by_role("button", name="Redrive", exact=True).click()
        await expect(letters).to_have_count(0)
        assert billing.booked == [(markup, 25.0)]


async def test_records_are_a_table_and_lead_to_their_history(page: Page) -> None:
    await visit(page, f"{page.url.partition('#')[0]}#/live/{parts.text}")
    columns = ["Time", "serial", "force_kn", "size.width_mm", "size.height_mm", "good", "Causes"]
    await expect(page.locator("table", has_text="serial").locator("th")).to_have_text(columns)
    await page.get_by_label("Field").select_option("size.width_mm")
    await expect(page.locator("h2").first).to_have_text("Recent values of size.width_mm")
    await page.get_by_role("link", name="History").click()
    counted = page.locator("h2", has_text=re.compile(r"\d stored events"))
    assert int((await counted.inner_text()).split()[0].replace(",", "")) > EARLIER_PARTS
    await page.get_by_label("to", exact=True).fill("2001-01-01T00:00")
    await page.get_by_role("button", name="Show", exact=True).click()
    await expect(counted).to_have_text("0 stored events")
    await page.get_by_role("button", name="All", exact=True).click()
    await page.locator(".chart svg").click(position={"x": 3, "y": 3})
    await expect(page.locator(".tree code").first).to_contain_text("width_mm")


async def test_the_rules_show_what_each_revision_has_changed(page: Page) -> None:
    await page.get_by_role("link", name="Rules").click()
    await expect(page.locator(".removed")).to_have_text('-reads = ["kiln-7/thermal/*"]')
    await page.get_by_role("link", name="Revision 1").click()
    await expect(page.locator("main")).not_to_contain_text("head-office")
    await expect(page.locator("main")).to_contain_text("The rules of revision 1")


async def test_equal_nodes_are_found_by_their_routes_and_silent_ones_by_their_names(page: Page) -> None:
    script = """async (nodes) => {
      const { fleetsOfNodes, fleetsOfSites } = await import("./fleets.js");
      const full = ([name, route]) => ({ name, shares: route ? [{ route }] : [],
        readings: [], leads: [], roles: [], listed: route !== null });
      const sizes = (fleets) => [...new Set(fleets.values())]
        .map((fleet) => [fleet.title, fleet.members.length]);
      return [...sizes(fleetsOfNodes(nodes.map(full))),
        ...sizes(fleetsOfSites(["office", "ship-1", "ship-2", "ship-3", "ship-40"]))];
    }"""
    nodes: list[tuple[str, str | None]] = [
        (f"gw-{name}", f"gw-{name}/kiln/heat") for name in ("a7", "3f", "c1", "9e")
    ]
    nodes += [(name, f"{name}/gps/position") for name in ("red", "blue", "green", "white")]
    nodes += [("gw-b2", None), ("gw-tools", ""), ("gw-5d", "gw-5d/press/load")]
    assert await page.evaluate(script, nodes) == [["gw-*", 5], ["like red", 4], ["ship-*", 4]]


async def test_a_leader_steps_down(page: Page, plant: Plant) -> None:
    election = plant.nodes["panel"].election("shift")
    lease = await election.campaign(lease=30.0)
    await visit(page, (await plant.pages())["health"])
    page.once("dialog", lambda dialog: dialog.accept())
    async with page.expect_response("**/api/actions/step-down?of=shift") as answer:
        await page.get_by_role("row", name="shift").get_by_role("button", name="Step down").click()
    assert (await answer.value).ok
    await lease.ended()


async def test_a_network_shows_templates_threads_and_a_stopped_actor(page: Page, plant: Plant) -> None:
    await visit(page, (await plant.pages())["consumers"])
    await expect(page.locator(".box .title")).to_have_count(5)
    await expect(page.locator(".box.bad")).to_contain_text("label: actor · stopped\nin 2\nout 0\nfailed 1")
    await expect(page.get_by_label("good to label")).to_have_text("2 queued")


async def test_a_used_link_is_locked_and_a_stopped_console_shows_only_stale_metrics(
    browser: Browser, plant: Plant
) -> None:
    async with await browser.new_page() as first, await browser.new_page() as second:
        async with (
            plant.mesh.node("viewer") as node,
            serve(node, listen_on("127.0.0.1:0"), lambda _: None) as link,
        ):
            await visit(first, link)
            await expect(first.locator(".who")).to_contain_text("read-only")
            await visit(second, link)
            await expect(second.locator("h1")).to_contain_text("locked")
        await expect(first.get_by_role("status")).to_contain_text("does not respond")
        assert await first.locator(".figure[data-state=current]").count() == 0


@pytest.mark.parametrize("count", [6, pytest.param(200, marks=pytest.mark.soak)])
async def test_a_fleet_is_one_box_that_says_how_many_are_silent(page: Page, count: int) -> None:
    await show_fleet(page, page.url, await polled_fleet(count, silent=1))
    await expect(page.locator(".box .title")).to_have_text(["dispatch", "hub", "tracker", "van-*"])
    await expect(page.get_by_label("van- to tracker")).to_have_count(1)
    await page.locator(".box", has_text=f"{count} nodes · 1 silent").click()
    names = page.locator("table", has_text="Machine").locator("td:first-child")
    await expect(names).to_contain_text([f"van-{count - 1}", "van-0", "van-1", "van-2"])
