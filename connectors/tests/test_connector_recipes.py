"""Runs the gateway files of docs/recipes/connectors.md."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from connectors.tests.support.http_server import Answer, HttpServer, Request
from meshfold.actors import Effects
from meshfold_connectors.conformance.harness import WAIT_S
from meshfold_connectors.gateway.plan import GatewayEnvironment, Plan
from meshfold_connectors.gateway.probe import probe

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[2] / "docs/recipes/connectors.md"
RECIPES = dict(re.findall(r"## ([^\n]*)\n.*?```toml\n(.*?)```", PAGE.read_text(), re.DOTALL))


@pytest.fixture
def server() -> Iterator[HttpServer]:
    yield from HttpServer.fixture()


def plan_of(text: str, folder: Path) -> Plan:
    (folder / "secrets").mkdir()
    (folder / "secrets/erp").write_text("sesame")
    plan = Plan(folder / "gateway.toml", text.encode(), GatewayEnvironment(Effects()))
    assert not plan.errors
    return plan


@pytest.mark.parametrize("title", RECIPES)
def test_a_recipe_is_valid(title: str, tmp_path: Path) -> None:
    assert plan_of(RECIPES[title], tmp_path).connectors


def answer(request: Request) -> Answer:
    documents = {
        "/status": {"power": {"watt": "1500"}},
        "/oauth/token": {"access_token": "a"},
        "/api/orders?after=0": {"items": [{"id": 7, "article": "bolt"}]},
    }
    return 200, documents.get(request.target, {"items": []}), {}


@pytest.mark.parametrize(
    ("title", "value"),
    [
        ("Poll a URL", 1500),
        ("Read each record of a web service once", {"id": 7, "article": "bolt"}),
        ("Follow CSV files, and post their rows", {"batch": "007", "celsius": 180.5}),
    ],
)
async def test_a_recipe_gives_its_reading(title: str, value: Any, server: HttpServer, tmp_path: Path) -> None:
    server.answer = answer
    await server.start()
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs/a.csv").write_text("record;at;batch;celsius\n1;02.03.2026 08:00:00;007;180,5\n")
    text = re.sub(r"https?://\w+\.local", server.url, RECIPES[title])
    text = text.replace('"/var/log/oven"', json.dumps(str(tmp_path / "logs")))
    text = text.replace('use = "file"', 'use = "file"\nbehind_max = false')
    (result,) = await probe(plan_of(text, tmp_path), WAIT_S)
    assert ([reading.value for reading in result.readings], result.error, result.warnings) == (
        [value],
        "",
        [],
    )
