"""The fleet example corrects its total, agrees with DuckDB, and has a page that works."""

import asyncio
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from playwright.async_api import async_playwright

from connectors.tests.support.real_peers import Database
from integration.example_copy import copy_with_free_ports
from meshfold_connectors.conformance.harness import WAIT_S

FLEET = Path(__file__).parent / "applications" / "fleet"


async def use_the_page(url: str) -> None:
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = await browser.new_page()
        page.set_default_timeout(1000 * WAIT_S)
        await page.goto(url)
        await page.wait_for_selector("#totals .corrected:visible")
        await page.click("#station-2 button")
        await page.wait_for_selector("#station-2 :is(.acknowledged, .normal)")
        # A setpoint expires within seconds, which a busy machine can need.
        rpm = 1200
        while await page.inner_text("#station-3 output") != f"acknowledged {rpm}":
            rpm += 1
            await page.evaluate("document.querySelector('#station-3 output').textContent = ''")
            await page.fill("#station-3 input", str(rpm))
            await page.keyboard.press("Enter")
            await page.wait_for_selector("#station-3 output:not(:empty)", state="attached")


@pytest.mark.slow
def test_a_total_is_corrected_and_all_rows_equal_the_batch_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    # These programs of PostgreSQL are readable by the user who runs them.
    monkeypatch.setenv("PATH", str(Path(Database(tmp_path).command[0]).parent), prepend=os.pathsep)
    copy_with_free_ports(FLEET, tmp_path / "fleet")
    command = [sys.executable, str(tmp_path / "fleet" / "main.py"), "--keep-running"]
    printed = ""
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            while not printed.endswith(", final\n"):
                line = process.stdout.readline()
                assert line, printed
                printed += line
            asyncio.run(use_the_page(re.findall("page: (.*)", printed)[0]))
        finally:
            process.terminate()
            printed += process.stdout.read()
    assert process.returncode == 0
    shown = (tmp_path / "fleet" / "output.txt").read_text()
    assert re.fullmatch(".*".join(map(re.escape, shown.split("…"))), printed), printed
    provisional, final = (int(text.replace(",", "")) for text in re.findall(r"(\S+) litres", printed))
    assert provisional < final


def test_the_guide_shows_the_files_of_the_example() -> None:
    guide = (FLEET.parents[2] / "docs/guide/thirty-sites.md").read_text("utf-8")
    files = [file.read_text() for file in FLEET.glob("*.toml")]
    shown = re.findall(r"^```toml\n(.*?)^```", guide, re.MULTILINE | re.DOTALL)
    assert shown
    assert [block for block in shown if not any(file.endswith(block) for file in files)] == []
