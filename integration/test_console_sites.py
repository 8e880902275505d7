"""The pages of the web console for sites that run a gateway file, in a real browser and on a real mesh."""

import os
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from playwright.async_api import Page, expect

from tools.sample_sites import GATEWAY, Sites, running_sites
from tools.screenshots import CHROMIUM, WAIT_MS, chromium, visit

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(CHROMIUM is None and not os.environ.get("CI"), reason="needs Chromium"),
]
FAINT_TEXTS = Path(__file__).with_name("console_contrast.js").read_text()
expect.set_options(timeout=WAIT_MS)


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[Sites]:
    async with running_sites(tmp_path, 4) as running:
        yield running


@pytest.fixture
async def page(sites: Sites) -> AsyncIterator[Page]:
    """A page that is logged in. It must not log anything."""
    complaints: list[object] = []
    async with chromium() as browser, await browser.new_page() as opened:
        opened.set_default_timeout(WAIT_MS)
        opened.on("console", lambda message: complaints.append(message.text))
        opened.on("pageerror", lambda error: complaints.append(error))
        await visit(opened, sites.links[-1])
        yield opened
    assert not complaints


async def test_the_map_leads_from_a_role_to_the_values_of_a_gateway(sites: Sites, page: Page) -> None:
    """It is one test, because the sites take seconds to start."""
    base = page.url.partition("#")[0]
    await expect(page.locator(".box .title")).to_have_text(["hub", "office", "site"])
    await expect(page.get_by_label("site- to office: 4 routes")).to_have_text(re.compile(r"[1-9].*/s"))

    await sites.stop("site-3")
    await sites.apply(GATEWAY.replace('"4s"', '"4s", out_of_orderness = "1s"'))
    role = page.locator(".box.good", has_text="4 nodes · 1 offline")
    await expect(role).to_contain_text(re.compile(r"3 on revision 2.*1 on revision 1", re.DOTALL))
    await page.locator(".fleet summary").click()
    await expect(page.locator(".tile.plain")).to_contain_text(
        re.compile(r"site-3\s*offline · revision 1\s*last seen ")
    )
    assert await page.evaluate(FAINT_TEXTS) == []

    await page.locator(".tile", has_text="site-1").click()
    await expect(page.locator(".facts")).to_contain_text("revision 2")
    await expect(page.locator(".box .title")).to_have_text(["mean", "tags", "means", "press", "panel"])
    await expect(page.locator(".line")).to_have_count(4)
    await expect(page.locator(".box:is(.good, .warn)")).to_have_count(3)
    await expect(page.locator(".box.route .value").nth(1)).to_have_text(re.compile(r"^[89]\d\d"))

    await page.get_by_role("link", name="line", exact=True).click()
    await expect(page.locator("h1")).to_have_text("line")
    await expect(page.locator(".box .title")).to_have_text(["mean", "tags", "means", "press", "panel"])

    await page.locator(".box.route", has_text="stored only on this node").click()
    await expect(page.get_by_role("row", name="vibration")).to_be_visible()
    assert await page.get_by_role("alert").count() == 0
    for route, shown in (("site-1", "Waits"), ("{site}", "Device")):
        await visit(page, f"{base}#/live/{route}/line/means")
        await expect(page.locator("main")).to_contain_text(shown)
        await expect(page.locator("section", has_text="Readers")).to_contain_text("office")
        assert await page.get_by_role("alert").count() == 0
