"""Installed packages with templates: their listing, their compatibility, and their use by rollouts."""

import itertools
import json
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
from packaging.specifiers import SpecifierSet
from typer.testing import CliRunner

import meshfold
from meshfold.actors import template, templates
from meshfold.core.errors import EffectDenied, WiringError
from meshfold.ops.packs import Packs, build_pack
from meshfold.testing import GatewayApp, SimulatedMesh
from meshfold_actors.packages.versions import satisfies
from meshfold_actors.reflow import library
from meshfold_actors.templates import extensions
from meshfold_connectors.gateway.plan import Plan
from meshfold_connectors.gateway.referenced_files import Bundle
from meshfold_ops.cli.app import build_app
from meshfold_ops.cli.gateways import environment_of
from ops.tests.support.packing import NETWORK, source

pytestmark = pytest.mark.slow

MODULE = """
import msgspec
from meshfold.actors import Actor, In, Out
from meshfold.connectors import NatsSink, NatsSource

class Times(Actor):
    a = In(float)
    out = Out(float)

    class Config(msgspec.Struct):
        b: float = 2.0

    def run(self, tick):
        tick.done(out=tick[self.a] * self.config.b)
"""
ENTRY_POINTS = """
[meshfold.templates]
dosing.times = {module}:Times
[meshfold.sources]
doser = {module}:NatsSource
[meshfold.sinks]
doser = {module}:NatsSink
[meshfold.reflow]
dosing = {module}
"""
HEAD = """
format = "meshfold-network/1"
name = "line"
routes.raw = { address = "site/line/raw", schema = "float" }
"""
CONNECTOR = 'use = "doser", connection = "plc", config.subject = "a"'
USES = {
    "actor": 'actors.a.use = "dosing.times"',
    "variable": 'actors.a.use = "${family}.times"',
    "subgraph": 'actors.a.network = { name = "inner", actors.b.use = "dosing.times" }',
    "pack": 'actors.a.use = "units/scale"',
    "pack in a subgraph": 'actors.a.network = { name = "inner", actors.b.use = "units/scale" }',
    "source": f'sources.a = {{ into = "raw", {CONNECTOR} }}',
    "sink": f'sinks.a = {{ of = "raw", {CONNECTOR} }}',
}


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder from which Python imports."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("MESHFOLD_PACKS_DIR", str(tmp_path / "packs"))
    yield tmp_path
    for module in tmp_path.rglob("*.py"):
        sys.modules.pop(module.stem, None)
    forget_entry_points()


def forget_entry_points() -> None:
    extensions._points.cache_clear()
    library._extensions.cache_clear()


def install(
    site: Path, module: str = "dosing_kit", *, requires: str = "meshfold", code: str = MODULE
) -> None:
    folder = site / f"{module}-1.2.dist-info"
    folder.mkdir()
    (folder / "METADATA").write_text(f"Name: {module}\nVersion: 1.2\nRequires-Dist: {requires}\n")
    (folder / "entry_points.txt").write_text(ENTRY_POINTS.format(module=module))
    (site / f"{module}.py").write_text(code)
    forget_entry_points()


def listing(*options: str) -> tuple[int, str]:
    result = CliRunner().invoke(build_app(), ["pack", "ls", *options], catch_exceptions=False)
    return result.exit_code, " ".join(result.stdout.split())


def test_specifiers_mean_the_same_as_for_pip() -> None:
    releases = ["0.3.9", "0.4.0", "0.4.1", "0.10.0", "1.0.0"]
    named = [*releases, "0.4", "0.4.0.0", "0.4rc1", "0.4.1.dev2", "0.4.0.post1", "1.0a1"]
    clauses = list(map("".join, itertools.product(["==", "===", "!=", "<", "<=", ">", ">=", "~="], named)))
    clauses += ["", "<1", "==0.4.*", "!=0.*", "==0.4.0.0.*", ">= 0.4, < 0.5, !=0.4.1"]
    for release, clause in itertools.product(releases, clauses):
        assert satisfies(release, clause) == (release in SpecifierSet(clause)), (release, clause)


@pytest.mark.parametrize("package", ["examples/actors/rust_actor/package", "library/media"])
def test_our_own_packages_support_this_version(package: str) -> None:
    file = Path(__file__).parents[3] / package / "pyproject.toml"
    (requirement,) = tomllib.loads(file.read_text())["project"]["optional-dependencies"]["meshfold"]
    assert satisfies(meshfold.__version__, requirement.removeprefix("meshfold"))


@pytest.mark.parametrize("requires", ["meshfold>=0.4", "meshfold-media<0.1", "meshfold<0.1; extra == 'old'"])
def test_a_package_is_listed_with_its_version(
    site: Path, requires: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    install(site, requires=requires)
    code, text = listing()
    assert code == 0 and "dosing_kit 1.2 installed dosing.times (package, not allowed for rollouts)" in text
    monkeypatch.setenv("MESHFOLD_ALLOW_PACKAGES", "dosing-kit")
    rows = json.loads(listing("--json")[1])["packages"]
    assert [(row["name"], row["version"]) for row in rows if row["rollouts"]] == [("dosing_kit", "1.2")]
    assert "dosing_kit" not in sys.modules
    assert [(info.package, info.version) for info in templates("dosing")] == [("dosing_kit", "1.2")]


@pytest.mark.parametrize(
    "requires", ["meshfold<0.2", "Meshfold[numpy] (< 0.2)", "meshfold<0.2 ; extra == 'meshfold'"]
)
def test_an_incompatible_package_is_not_imported_and_hides_no_other(site: Path, requires: str) -> None:
    install(site, "dosing_old", requires=requires)
    reason = f"dosing_old 1.2 requires meshfold<0.2, but this is Meshfold {meshfold.__version__}"
    with pytest.raises(WiringError, match=reason):
        template("dosing.times")
    code, text = listing()
    assert code == 1 and reason in text
    assert library.advice("scene_graph") == "`geometry.frames`"
    (site / "newer").mkdir()
    install(site / "newer")
    sys.path.append(str(site / "newer"))
    assert templates("dosing")[0].package == "dosing_kit"
    assert "dosing_old" not in sys.modules


@pytest.mark.parametrize("code", ["from meshfold.actors import Gone", "1 +", "raise SystemExit"])
def test_a_package_that_cannot_be_imported_is_named(site: Path, code: str) -> None:
    install(site, code=code)
    with pytest.raises(WiringError, match=r"dosing\.times of dosing_kit 1\.2 cannot be loaded"):
        template("dosing.times")
    assert library.advice("scene_graph") == "`geometry.frames`"


@pytest.mark.parametrize("use", USES)
def test_a_rollout_imports_only_the_packages_that_the_settings_name(site: Path, use: str) -> None:
    install(site)
    folder = source(site / "source", "network", NETWORK.replace("multiply", "dosing.times").encode())
    Packs.open().load(build_pack(folder, folder), unsigned=True)
    del sys.modules["dosing_kit"]
    file = site / "gateway.toml"
    data = (HEAD + USES[use]).encode()
    rollout = Bundle(site, {})
    settings = site / "meshfold.toml"
    # The name of a family allows nothing.
    plc = 'connections.plc = { use = "doser", url = "nats://plc", write = true }'
    settings.write_text(f'{plc}\nallow.packages = ["dosing"]')
    machine = environment_of(settings, None, {}, ["family=dosing"])

    denial = Plan(file, data, machine, bundle=rollout).errors[0]
    assert isinstance(denial, EffectDenied) and 'add "dosing_kit" to `packages`' in denial.fix
    assert "dosing_kit" not in sys.modules

    # A local file may use it. That fills the caches, which must not help a rollout.
    assert Plan(file, data, machine).errors == []
    assert isinstance(Plan(file, data, machine, bundle=rollout).errors[0], EffectDenied)

    settings.write_text(settings.read_text().replace("dosing", "Dosing-Kit"))
    machine = environment_of(settings, None, {}, ["family=dosing"])
    assert Plan(file, data, machine, bundle=rollout).errors == []


@pytest.mark.mesh(rules="")
async def test_neither_a_new_nor_a_saved_revision_imports_a_package_that_is_not_named(
    simulated_mesh: SimulatedMesh, site: Path
) -> None:
    install(site)
    mesh = simulated_mesh
    mesh.allow_failures("does not allow for rollouts")
    links = 'connections = [{ source = "raw", sink = "a.a" }]\n'
    plc = USES["source"].replace("doser", "nats")
    (site / "gateway.toml").write_text(f"{HEAD}{links}{plc}\n{USES['actor']}")
    (site / "rules.toml").write_text('roles.site.gateway = "gateway.toml"\nnodes.site = ["site"]')
    await mesh.start(("site", GatewayApp()))
    for command in ("rules plan", "rules apply"):
        result = await mesh.command(f"{command} {site / 'rules.toml'}", check=False)
        assert result.code == 1 and "does not allow for rollouts" in result.out + result.err
    assert "dosing_kit" not in sys.modules

    async def problems_with(*packages: str) -> str:
        await mesh.restart("site", app=GatewayApp(packages=packages))
        await mesh.advance("15s")
        return " ".join((await mesh.status()).problems)

    assert await problems_with("dosing-kit") == ""
    del sys.modules["dosing_kit"]
    problems = await problems_with()
    assert "nothing runs" in problems and "does not allow for rollouts" in problems
    assert "dosing_kit" not in sys.modules
