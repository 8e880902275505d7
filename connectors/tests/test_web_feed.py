"""The feed for web pages, with Chromium as its visitor.

It is a server, and keeps nothing for visitors that are away.
So the conformance tests of sinks do not apply, and these have their cases.
"""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import httpx
import pytest
from playwright.async_api import Page, async_playwright

from connectors.tests.support.certificates import Certificates
from connectors.tests.support.direct import events_of, opened
from connectors.tests.support.real_peers import program
from meshfold.connectors import WebFeed
from meshfold.connectors.conformance import ServerProcess
from meshfold.core import route
from meshfold_connectors.conformance.harness import NUMBERS, RESULTS, Harness, until

pytestmark = pytest.mark.peers

PAGE = """<script>
  const seen = { events: [], socket: [] };
  new EventSource("events").onmessage = (message) => seen.events.push(JSON.parse(message.data).value);
  (function connect() {
    const socket = new WebSocket(`ws://${location.host}/ws`);
    socket.onmessage = (message) => seen.socket.push(JSON.parse(message.data).value);
    socket.onclose = () => setTimeout(connect, 100);
  })();
</script>"""


@pytest.fixture
async def page() -> AsyncIterator[Page]:
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=program("chromium"))
        yield await browser.new_page()
        await browser.close()


async def test_a_page_follows_through_a_taken_port_and_a_killed_node(
    page: Page, bench: Harness, tmp_path: Path
) -> None:
    async def show(value: float) -> None:
        await bench.hub.publish(RESULTS, value, key="a")
        await until(lambda: page.evaluate(f"seen.events.includes({value}) && seen.socket.includes({value})"))

    (tmp_path / "pages").mkdir()
    (tmp_path / "pages/index.html").write_text(PAGE)
    taken = socket.create_server(("127.0.0.1", 0))
    address = f"127.0.0.1:{taken.getsockname()[1]}"
    make = partial(WebFeed, address, pages=tmp_path / "pages")
    async with bench.gateway(make()) as (node, run):
        await bench.until_problem(node, "the sink tested has failed")
        taken.close()
        await run.ready(60)
        await page.goto(f"http://{address}/")
        await show(1.0)
    async with bench.killable_gateway(make):
        await show(2.0)
    async with bench.gateway(make()):
        await show(3.0)
        await page.goto(f"http://{address.replace('127.0.0.1', 'localhost')}/")
        foreign = f"""new Promise((done) => {{
            const socket = new WebSocket("ws://{address}/ws");
            socket.onopen = () => done("open");
            socket.onerror = () => done("refused");
        }})"""
        assert await page.evaluate(foreign) == "refused"


async def test_a_token_over_tls_and_the_newest_value_of_each_key(certificates: Certificates) -> None:
    address = f"127.0.0.1:{ServerProcess.free_port()}"
    feed = WebFeed(address, token="sesame", tls=certificates.server)
    context = certificates.client.client_context()
    async with opened(feed), httpx.AsyncClient(verify=context, trust_env=False, timeout=60) as client:
        await feed.write([*events_of(NUMBERS, 1.0, 2.0), *events_of(NUMBERS, float("nan"), key="b")], b"")
        assert (await client.get(f"https://{address}/events?token=wrong")).status_code == 403
        async with client.stream("GET", f"https://{address}/events?token=sesame") as answer:
            lines = (await anext(chunks := answer.aiter_text())).split()
            await chunks.aclose()  # type: ignore[attr-defined] # it is a generator
    assert [json.loads(line)["value"] for line in lines[1::2]] == [2.0, "NaN"]


async def test_a_visitor_that_does_not_read_is_disconnected_and_holds_up_nothing() -> None:
    port = ServerProcess.free_port()
    texts = route("hub/line/texts", str)
    async with opened(feed := WebFeed(f"127.0.0.1:{port}"), texts):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /events HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        await reader.readuntil(b"\r\n\r\n")
        for _ in range(200):
            await feed.write(events_of(texts, "x" * 400_000), b"")
            await asyncio.sleep(0)
        assert len(await reader.read()) < 100 * 400_000
        writer.close()
