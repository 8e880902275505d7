"""The commands of the guide to the HTTP API run under the rules of that guide."""

import asyncio
import os
import re
import subprocess
from pathlib import Path

import pytest

from connectors.tests.support.api_client import ApiClient
from mesh.tests.support.guide_rules import close_with, rules_of
from meshfold.connectors import HttpApi
from meshfold.mesh import LocalMesh

GUIDE = Path(__file__).parents[3] / "docs/guide/http-api.md"
#: The function `api`, and its calls.
COMMANDS: list[str] = re.findall(r"^\$ (api.*)$", GUIDE.read_text("utf-8"), re.MULTILINE)

pytestmark = pytest.mark.slow


def run_commands(url: str, token: str) -> str:
    script = (
        "\n".join(COMMANDS).replace("shared/shop/", "shop/sales/").replace("curl", "curl --fail-with-body")
    )
    environment = os.environ | {"API_URL": url, "API_TOKEN": token, "no_proxy": "*"}
    done = subprocess.run(
        ["bash", "-ec", script], env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


async def test_an_order_is_published_read_and_billed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    with LocalMesh(tmp_path / "mesh") as mesh:
        async with mesh.node("hub"):
            await asyncio.to_thread(close_with, mesh, rules_of(GUIDE))
            async with (
                mesh.node("operator") as operator,
                mesh.node("api") as node,
                HttpApi("127.0.0.1:0").serving(node) as url,
            ):
                till, billing = [await operator.tokens.create(role, role) for role in ("till", "billing")]
                assert "order-1,3,250" in await asyncio.to_thread(run_commands, url, till)
                async with ApiClient(url, billing) as client:
                    consumer = "routes/shop/sales/orders/consumers/billing"
                    (order,) = (await client.submit(f"{consumer}/fetch", wait=30))["deliveries"]
                    await client.submit(
                        "routes/shop/sales/invoices", method="PUT", schema="int", retention="7d"
                    )
                    invoice = {"value": 750, "parents": [order["event"]["id"]]}
                    await client.submit("routes/shop/sales/invoices/events", events=[invoice])
                    assert await client.submit(f"{consumer}/ack", receipts=[order["receipt"]]) == {
                        "expired": []
                    }
