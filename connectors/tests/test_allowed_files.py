"""A gateway file of the rules reaches only the folders that the operator allows, whatever appears in them."""

import ast
import json
import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from connectors.tests.support.direct import events_of, opened
from meshfold.actors import Effects
from meshfold.connectors import Parquet
from meshfold.core.errors import EffectDenied, StoreDamaged
from meshfold.mesh import LocalMesh
from meshfold_connectors.conformance.harness import NUMBERS
from meshfold_connectors.gateway.plan import GatewayEnvironment, Plan
from meshfold_connectors.gateway.referenced_files import Bundle
from meshfold_mesh.member.config.connections import Connection

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
HIDDEN = f".tested-{NUMBERS.tag.hex()}"


def plan_of(folder: Path, **sections: object) -> Plan:
    """Return the plan of a file whose paths start in `app`, and which may use `data`."""
    document = {
        "format": "meshfold-network/1",
        "name": "line",
        "routes": {"numbers": {"address": "gateway/line/numbers", "schema": "float"}},
        **sections,
    }
    (folder / "app").mkdir(exist_ok=True)
    panel = Connection("api", False, {"listen": "127.0.0.1:0"}, folder)
    machine = GatewayEnvironment(Effects(files=[folder / "data"]), connections={"panel": panel})
    plan = Plan(Path("line.json"), json.dumps(document).encode(), machine, bundle=Bundle(folder / "app", {}))
    assert plan.errors == []
    return plan


def sink_of(folder: Path, use: str, /, **config: object) -> Any:
    plan = plan_of(folder, sinks={"tested": {"use": use, "of": "numbers", "config": config}})
    return plan.connectors["tested"].connector


@asynccontextmanager
async def api_client(folder: Path, plan: Plan) -> AsyncGenerator[httpx.AsyncClient]:
    assert plan.api is not None
    with LocalMesh(folder / "mesh") as mesh:
        async with (
            mesh.node("hub") as node,
            plan.api.serving(node) as url,
            httpx.AsyncClient(base_url=url, trust_env=False) as client,
        ):
            yield client


@pytest.mark.parametrize("name", ["{outside}", "../settings.toml", "gateway.toml", None])
async def test_parquet_does_not_trust_the_name_in_its_position(tmp_path: Path, name: str | None) -> None:
    outside = tmp_path / "settings.toml"
    outside.write_text("the operator's")
    name = name and name.format(outside=outside)
    part = tmp_path / "data" / f"{HIDDEN}.{name}.part"
    part.parent.mkdir(parents=True)
    part.write_text("the author's")
    (tmp_path / "data" / f"{HIDDEN}.offset").write_text(json.dumps({"offset": "", "file": name}))
    with pytest.raises(StoreDamaged, match="not an offset that this sink has written"):
        async with opened(Parquet(tmp_path / "data")):
            pass
    assert outside.read_text() == "the operator's" and part.exists()


async def test_parquet_opens_no_link_and_no_pipe_in_its_folder(tmp_path: Path) -> None:
    (tmp_path / "outside").write_text("the operator's")
    folder = tmp_path / "data"
    async with opened(sink := Parquet(folder)):
        os.link(tmp_path / "outside", folder / f"{HIDDEN}.offset.part")
        await sink.write(events_of(NUMBERS, 1.0), b"behind")
    assert (tmp_path / "outside").read_text() == "the operator's"
    (folder / f"{HIDDEN}.offset").unlink()
    os.mkfifo(folder / f"{HIDDEN}.offset")
    with pytest.raises(OSError, match="not a regular file"):
        async with opened(sink):
            pass


@pytest.mark.parametrize("target", ["elsewhere", "app"])
async def test_parquet_does_not_follow_a_later_link_out_of_its_folder(tmp_path: Path, target: str) -> None:
    for name in ("data", target):
        (tmp_path / name).mkdir()
    async with opened(sink := sink_of(tmp_path, "parquet", folder="../data/out")):
        (tmp_path / "data/out").rmdir()
        (tmp_path / "data/out").symlink_to(tmp_path / target)
        with pytest.raises(EffectDenied):
            await sink.write(events_of(NUMBERS, 1.0), b"")
    assert not os.listdir(tmp_path / target)


async def test_pages_follow_links_only_within_their_folder(tmp_path: Path) -> None:
    pages = tmp_path / "data/pages"
    pages.mkdir(parents=True)
    (tmp_path / "index.html").write_text("private")
    (pages / "real.html").write_text("public")
    (pages / "index.html").symlink_to("real.html")
    (pages / "out.html").symlink_to(tmp_path / "index.html")
    plan = plan_of(tmp_path, api={"connection": "panel", "pages": str(pages)})
    async with api_client(tmp_path, plan) as client:
        answer = await client.get("/")
        assert (answer.text, answer.headers["content-type"]) == ("public", "text/html; charset=utf-8")
        for path in ("/out.html", "/%2e%2e/%2e%2e/index.html", "/%00"):
            assert (await client.get(path)).status_code == 404
        pages.rename(tmp_path / "data/before")
        pages.symlink_to(tmp_path)
        assert (await client.get("/index.html")).status_code == 404


async def test_pages_are_neither_hidden_files_nor_served_to_other_sites(tmp_path: Path) -> None:
    pages = tmp_path / "data/.site"
    (pages / ".git").mkdir(parents=True)
    for name in ("index.html", ".env", ".git/config", ".git/index.html"):
        (pages / name).write_text("text")
    (pages / "settings").symlink_to(".env")
    plan = plan_of(tmp_path, api={"connection": "panel", "pages": str(pages)})
    async with api_client(tmp_path, plan) as client:
        for path in ("/.env", "/%2eenv", "/.git/config", "/.git/", "/.git", "/settings"):
            assert (await client.get(path)).status_code == 404
        for host in ("rebound.example", "127.0.0.1.rebound.example", "rebound.example:80", "[", ""):
            assert (await client.get("/", headers={"Host": host})).status_code == 403
        for host in ("localhost:9000", "[::1]:9000", "192.0.2.7"):
            headers = (await client.get("/", headers={"Host": host})).raise_for_status().headers
            assert headers["content-security-policy"] == "frame-ancestors 'none'"
            assert headers["x-content-type-options"] == "nosniff"


async def test_pages_are_served_to_and_framed_by_the_listed_origins(tmp_path: Path) -> None:
    pages = tmp_path / "data/pages"
    pages.mkdir(parents=True)
    (pages / "index.html").write_text("text")
    api = {"connection": "panel", "pages": str(pages), "origins": ["https://panel.local:8443", "*"]}
    async with api_client(tmp_path, plan_of(tmp_path, api=api)) as client:
        response = await client.get("/", headers={"Host": "Panel.local:8443"})
        assert response.headers["content-security-policy"] == "frame-ancestors https://panel.local:8443"
        assert (await client.get("/", headers={"Host": "rebound.example"})).status_code == 403


def test_no_connector_and_no_template_opens_a_file_by_its_path() -> None:
    """They use a `Folder`."""
    by_path = {"read_bytes", "read_text", "write_bytes", "write_text", "mkdir", "makedirs", "touch", "unlink"}
    by_path |= {"rename", "rmdir", "rmtree", "glob", "rglob", "iterdir", "listdir", "scandir", "symlink_to"}
    #: what else has a method `open`: folders, FFmpeg on an open file or a device, a serial port,
    #: byte streams, the HTTP client and the schema registry
    may_open = {"folder.open", "self._folder.open", "av.open", "self._port.open", "tick.open"}
    may_open |= {"self._client.open", "self._registry.open"}
    files = [
        *ROOT.glob("connectors/python/meshfold_connectors/*.py"),
        *ROOT.glob("actors/python/meshfold_actors/templates/*.py"),
        *ROOT.glob("library/python/**/*.py"),
    ]
    calls = {
        (file.name, ast.unparse(node))
        for file in files
        for node in ast.walk(ast.parse(file.read_text()))
        if (isinstance(node, ast.Attribute) and node.attr in (*by_path, "open"))
        or (isinstance(node, ast.Name) and node.id == "open")
    }
    assert ("parquet.py", "folder.open") in calls
    assert {call for call in calls if call[1] not in may_open} == set()
