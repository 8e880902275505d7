"""The HTTP API with third-party tools: curl, generated clients and schemathesis. See `make test-clients`."""

import asyncio
import contextlib
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from connectors.tests.support.api_client import ApiClient
from connectors.tests.support.api_mesh import api_mesh
from integration.machines import Machine
from meshfold_connectors.conformance.harness import until

pytestmark = [pytest.mark.peers, pytest.mark.timeout(1800)]
EXAMPLES = Path(__file__).parents[2] / "examples/languages"


async def start_stage(
    stack: contextlib.AsyncExitStack, folder: Path, url: str, token: str
) -> asyncio.StreamReader:
    shutil.copytree(EXAMPLES / folder.name, folder, symlinks=True)
    environment = os.environ | {"API_URL": url, "API_TOKEN": token}
    process = await asyncio.create_subprocess_exec(folder / "run.sh", env=environment, stdout=subprocess.PIPE)
    stack.push_async_callback(process.communicate)
    stack.callback(lambda: process.returncode is None and process.kill())
    assert process.stdout is not None
    return process.stdout


@pytest.mark.covers("R77", "R78")
async def test_stages_in_typescript_and_go_keep_lineage_and_trace(tmp_path: Path) -> None:
    async with contextlib.AsyncExitStack() as stack:
        machine = Machine(tmp_path / "machine")
        stack.callback(machine.stop)
        machine.start_meshfold("up", "--empty", "--api")
        await until(lambda: "/v1/routes" in machine.logs())
        ((curl, token, url),) = re.findall(r"(curl .*Bearer (\w+)' (\S+)/v1/routes)", machine.logs())
        assert '"complete":true' in machine.run("sh", "-c", curl).stdout
        client = await stack.enter_async_context(ApiClient(url, token))
        for language in ("typescript", "go"):
            first, *others = (EXAMPLES / language / "output.txt").read_bytes().splitlines(keepends=True)
            output = await start_stage(stack, tmp_path / language, url, token)
            assert await output.readline() == first
            if language == "typescript":
                orders = [
                    {"key": "order-1", "value": {"count": 3, "cents": 250}},
                    {"key": "order-2", "value": {"count": 2, "cents": 12_000}},
                ]
                await client.submit("routes/shared/shop/orders/events", events=orders)
            assert [await output.readline() for _ in others] == others

        (order,) = (await client.read("routes/shared/shop/orders/latest", key="order-2"))["events"]
        (decision,) = (await client.read("routes/shared/shop/decisions/latest", key="order-2"))["events"]
        assert decision["traceparent"][:35] == order["traceparent"][:35]
        (total,) = (await client.read(f"events/{decision['id']}/why"))["causes"]
        assert (total["route"], [cause["id"] for cause in total["causes"]]) == (
            "shared/shop/totals",
            [order["id"]],
        )
        assert "shared/shop/orders" in machine.meshfold("why", decision["id"]).stdout
        assert {row["name"] for row in machine.ask("consumer", "ls")["consumers"]} == {"totals", "decisions"}


@pytest.mark.parametrize("paths", ["existing", "generated"])
async def test_schemathesis_finds_no_departure_from_the_document(tmp_path: Path, paths: str) -> None:
    async with api_mesh(tmp_path, servers=1) as api:
        await api.clients[0].submit("routes/shop/sales/any", method="PUT", schema="json")
        await api.clients[0].submit("routes/shop/sales/any/events", events=[{"value": 1}] * 1000)
        config = Path(__file__).with_name("schemathesis.toml")
        process = await asyncio.create_subprocess_exec(
            *("schemathesis", *(("--config-file", config) if paths == "existing" else ())),
            *("run", f"{api.urls[0]}/v1/openapi.json", "--header", f"Authorization: Bearer {api.token}"),
            # A value must also match the schema of its route, and cursors and receipts are opaque.
            *("--checks", "all", "--exclude-checks", "positive_data_acceptance"),
            *("--max-examples", "10", "--request-timeout", "60", "--suppress-health-check", "all"),
            *("--max-response-time", "60"),
            cwd=tmp_path,
            env=os.environ | {"SCHEMATHESIS_HOOKS": str(Path(__file__).with_name("schemathesis_hooks.py"))},
        )
        assert await process.wait() == 0
