"""Every Python block of the documents runs, and prints or yields what the document says.

```python blocks run; the blocks of one file share a namespace and one event loop.
`await` is allowed at the top.
An expression followed by `# -> TEXT` must have that repr,
and `name: Class = ...` must give an instance of that class.
```py blocks show a file of the repository: their first line is a comment with its path, the rest is the file.
A document that needs `rules` has its ```toml block with roles as `rules.toml`, and its mesh is closed.
```text, ```console and every other kind are for reading.
"""

import ast
import asyncio
import contextlib
import inspect
import os
import re
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import CodeType, ModuleType, UnionType
from typing import Any, get_origin, is_typeddict

import pytest

from mesh.tests.support.guide_rules import close_with, rules_of
from meshfold_mesh.node.local_mesh import LocalMesh
from tools import public_objects

ROOT = Path(__file__).resolve().parent.parent.parent
FENCE = re.compile(
    r"^(?P<ticks>```+)(?P<kind>[^\n`]*)\n(?P<body>.*?)^(?P=ticks)[ \t]*$", re.MULTILINE | re.DOTALL
)
EXPECTED = re.compile(r"#\s*->\s*(?P<text>.*?)\s*$")


@dataclass(frozen=True)
class Block:
    """A fenced block: the number of its first line, its language and its text."""

    line: int
    kind: str
    body: str


def blocks(content: str) -> list[Block]:
    return [
        Block(content.count("\n", 0, found.start("body")) + 1, found["kind"].strip(), found["body"])
        for found in FENCE.finditer(content)
    ]


def documents() -> list[Path]:
    packages = [path for path in sorted(ROOT.glob("*/README.md")) if not path.parent.name.startswith(".")]
    front = [*sorted(ROOT.glob("*.md")), *sorted(ROOT.glob(".github/*.md"))]
    return [*front, *packages, *sorted((ROOT / "docs").rglob("*.md"))]


def with_blocks(kind: str) -> list[Path]:
    return [path for path in documents() if any(b.kind == kind for b in blocks(path.read_text("utf-8")))]


def steps(block: Block, name: str) -> Iterator[tuple[CodeType, str | None, int]]:
    """Yield the statements of a block, each with the repr that its comment states."""
    source = "\n" * (block.line - 1) + block.body
    lines = source.splitlines()
    for statement in ast.parse(source, name).body:
        expected = EXPECTED.search(lines[(statement.end_lineno or statement.lineno) - 1])
        flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
        if isinstance(statement, ast.Expr) and expected:
            expression = ast.Expression(statement.value)
            yield compile(expression, name, "eval", flags), expected["text"], statement.lineno
        else:
            assert not expected, f"{name}:{statement.lineno}: only an expression can promise a value"
            yield compile(ast.Module([statement], []), name, "exec", flags), None, statement.lineno
        if isinstance(statement, ast.AnnAssign):
            check = f"_fits({ast.unparse(statement.target)}, {ast.unparse(statement.annotation)})"
            yield compile(check, name, "eval"), "True", statement.lineno


def fits(value: object, annotation: Any) -> bool:
    """Whether a value has a type. Of a protocol only the names are checked."""
    if isinstance(annotation, UnionType):
        return any(fits(value, member) for member in annotation.__args__)
    kind = get_origin(annotation) or annotation
    if getattr(kind, "_is_protocol", False):
        return all(hasattr(value, name) for name in vars(kind) if not name.startswith("_"))
    return isinstance(value, dict if is_typeddict(kind) else kind)


def run(content: str, name: str) -> None:
    module = ModuleType("document")
    del module.__spec__  # it is None, of which a traceback warns since Python 3.15
    vars(module)["_fits"] = fits
    sys.modules[module.__name__] = module  # typing looks up the module of a class to resolve its annotations
    try:
        with asyncio.Runner() as runner:

            async def step(code: CodeType) -> Any:
                value = eval(code, module.__dict__)
                return (
                    await value
                    if inspect.isawaitable(value) and code.co_flags & inspect.CO_COROUTINE
                    else value
                )

            for block in blocks(content):
                if block.kind != "python":
                    continue
                for code, expected, line in steps(block, name):
                    value = runner.run(step(code))
                    assert expected is None or repr(value) == expected, (
                        f"{name}:{line}: {value!r}, not {expected}"
                    )
    finally:
        del sys.modules[module.__name__]


def identify(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def needs(path: Path) -> str:
    """Return what a document says that its code needs."""
    return " ".join(re.findall(r"^<!-- needs: (.*) -->$", path.read_text("utf-8"), re.MULTILINE))


@pytest.mark.parametrize(
    "path",
    [pytest.param(path, marks=pytest.mark.slow if needs(path) else ()) for path in with_blocks("python")],
    ids=identify,
)
def test_document_runs(path: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    with contextlib.ExitStack() as stack:
        if "rules" in needs(path):
            Path("rules.toml").write_text(rules_of(path), "utf-8")
        if "meshfold up" in needs(path):
            mesh = stack.enter_context(LocalMesh(tmp_path / "mesh"))
            stack.enter_context(mesh.node("hub"))
            if "rules" in needs(path):
                close_with(mesh, rules_of(path))
        if "nats-server" in needs(path):
            from tools.sample_plant import plain_server

            monkeypatch.setenv("BROKER_URL", stack.enter_context(plain_server()))
        run(path.read_text("utf-8"), identify(path))


@pytest.mark.parametrize("path", with_blocks("py"), ids=identify)
def test_shown_files_are_the_files(path: Path) -> None:
    for block in blocks(path.read_text("utf-8")):
        if block.kind == "py":
            first, _, rest = block.body.partition("\n")
            shown = ROOT / first.removeprefix("# ")
            assert rest == shown.read_text("utf-8"), f"{identify(path)}:{block.line} differs from {first}"


@pytest.mark.parametrize("path", documents(), ids=identify)
def test_links_lead_to_files(path: Path) -> None:
    prose = FENCE.sub("", path.read_text("utf-8"))
    for target in re.findall(r"\]\((?!https?:|#)([^)#\s]+)", prose):
        assert (path.parent / target).exists(), f"{identify(path)}: no {target}"


def test_every_page_is_in_the_menu() -> None:
    menu = (ROOT / "mkdocs.yml").read_text("utf-8").split()
    pages = (path.relative_to(ROOT / "docs").as_posix() for path in ROOT.glob("docs/**/*.md"))
    assert [page for page in pages if page not in menu and "/decisions/" not in page] == []


def test_every_decision_is_in_their_list() -> None:
    folder = ROOT / "docs/contributing/decisions"
    listed = (folder / "index.md").read_text("utf-8")
    assert [path.name for path in folder.glob("0*.md") if f"({path.name})" not in listed] == []


def test_promised_value_is_compared() -> None:
    run("```python\nx = 1\n```\n```python\nx + 1  # -> 2\n```\n", "good.md")
    with pytest.raises(AssertionError, match="bad.md:2: 1, not 2"):
        run("```python\n1  # -> 2\n```\n", "bad.md")


def test_promised_type_is_compared() -> None:
    with pytest.raises(AssertionError, match="bad.md:2"):
        run("```python\nx: str = 1\n```\n", "bad.md")


def test_top_level_await_runs_in_one_loop() -> None:
    run(
        "```python\nimport asyncio\nf = asyncio.get_running_loop().create_future()\nf.set_result(3)\n"
        "await f  # -> 3\n```\n",
        "await.md",
    )


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of the built manual."""
    tmp_path = tmp_path_factory.mktemp("manual")
    shutil.copytree(ROOT / "docs", tmp_path / "docs")
    config = (ROOT / "mkdocs.yml").read_text("utf-8").replace("site_dir: target/site", "site_dir: site")
    (tmp_path / "mkdocs.yml").write_text(config, "utf-8")
    done = subprocess.run(
        (Path(sys.executable).parent / "zensical", "build", "--clean"),
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        check=False,
    )
    assert done.returncode == 0 and "No issues found" in done.stdout, done.stdout
    return tmp_path / "site"


def missing_from_the_reference(site: Path) -> list[str]:
    """Return the public names and their documented members that have no heading."""
    html = "".join(page.read_text("utf-8") for page in site.glob("reference/api/*/index.html"))
    wanted: set[str] = set()
    for package, things in [*public_objects.packages().items(), *public_objects.returned().items()]:
        for name, thing in things.items():
            wanted.add(f"{package}.{name}")
            if inspect.isclass(thing):
                wanted.update(f"{package}.{name}.{member}" for member, _ in public_objects.members(thing))
    return sorted(wanted - set(re.findall(r'<h\d id="([\w.]+)"', html)))


@pytest.mark.slow
def test_the_manual_builds_and_loads_nothing_from_elsewhere(site: Path) -> None:
    pages = list(site.rglob("*.html"))
    assert len(pages) > sum(path.parent.name != "decisions" for path in ROOT.glob("docs/**/*.md"))
    for page in pages:
        loaded = re.findall(
            r"<(?:script|img|link)\b[^>]*(?:src|href)=[\"']?(https?:[^\"'> ]+)", page.read_text("utf-8")
        )
        assert not loaded, f"{page.name} loads {loaded}"
    search = (site / "search.json").read_text("utf-8")
    assert "run_control_loop" in search
    assert not re.findall(r'"location": ?"contributing/decisions', search)
    assert [page for page in pages if re.search(r'href="[^"]*decisions/', page.read_text("utf-8"))] == []
    assert not (site / "contributing/decisions").exists()
    assert missing_from_the_reference(site) == []
    assert "NodeAdmin.change_policy" not in search


@pytest.mark.slow
async def test_search_leads_to_the_page_in_a_browser(site: Path) -> None:
    from tools.screenshots import CHROMIUM, WAIT_MS, chromium

    if CHROMIUM is None and not os.environ.get("CI"):
        pytest.skip("needs Chromium")
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=site)) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            async with chromium() as browser, await browser.new_page() as page:
                page.set_default_timeout(WAIT_MS)
                await page.goto(f"http://127.0.0.1:{server.server_port}/")
                await page.locator("input[role=combobox]").wait_for(state="attached")
                await page.locator(".md-search__button").click()
                await page.get_by_role("combobox").fill("window_by_time")
                await page.locator("a[href*=manyfold]:has(mark)").first.click()
                await page.get_by_role("heading", name="Coming from manyfold", level=1).wait_for()
                await page.evaluate("scrollTo(0,0)")
        finally:
            server.shutdown()
