"""The wheel, the workflows and the manual agree about the versions of Python,
and the workflows are valid.
"""

import re
import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]
CHECK_WORKFLOWS = ROOT / "tools/check_workflows.sh"


def versions_of(file: str) -> list[str]:
    """Return the versions of Python that the classifiers of a wheel name.

    The first is the one that it requires.
    """
    project = tomllib.loads((ROOT / file).read_text("utf-8"))["project"]
    versions = re.findall(r":: Python :: (3\.\d+)", " ".join(project["classifiers"]))
    assert project["requires-python"] == f">={versions[0]}"
    return versions


def test_the_oldest_and_the_newest_python_of_the_wheel_are_tested_and_named_in_the_manual() -> None:
    versions = versions_of("pyproject.toml")
    oldest, *_, newest = versions
    workflow = (ROOT / ".github/workflows/tests.yml").read_text("utf-8")
    assert re.findall(r"(?m)^ +(3\.\d+)$", workflow) == [oldest, newest]
    assert (ROOT / ".python-version").read_text("utf-8") == f"{oldest}\n"
    assert f"newest_python={newest}\n" in (ROOT / ".ci/run").read_text("utf-8")
    assert f"abi3-py{oldest.replace('.', '')}" in (ROOT / "native/Cargo.toml").read_text("utf-8")
    assert f"Python {oldest} and {newest}" in (ROOT / "docs/reference/platforms.md").read_text("utf-8")


def test_the_package_has_the_version_of_its_engine_and_needs_no_other_package_of_ours() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    workspace = tomllib.loads((ROOT / "Cargo.toml").read_text("utf-8"))["workspace"]
    assert project["version"] == workspace["package"]["version"]
    extras = [line for lines in project["optional-dependencies"].values() for line in lines]
    assert not [line for line in (*project["dependencies"], *extras) if line.startswith("meshfold")]


def test_the_image_has_every_dependency_that_is_declared_for_it() -> None:
    document = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    project = document["project"]
    extras = Requirement(document["dependency-groups"]["image"][0]).extras
    optional = [line for extra in extras for line in project["optional-dependencies"][extra]]
    locked = (ROOT / "tools/requirements/run.txt").read_text("utf-8")
    assert "://" not in locked
    versions = dict(re.findall(r"(?m)^(\S+)==(\S+)", locked))
    for requirement in map(Requirement, [*project["dependencies"], *optional]):
        assert versions.get(requirement.name, "0") in requirement.specifier, f"{requirement}: run `make lock`"


@pytest.mark.deploy
def test_actionlint_accepts_the_workflows_and_finds_a_mistake_in_one(tmp_path: Path) -> None:
    subprocess.run([CHECK_WORKFLOWS], check=True)
    wrong = tmp_path / "build.yml"
    text = (ROOT / ".github/workflows/build.yml").read_text("utf-8")
    wrong.write_text(text.replace("matrix.runner", "matrix.walker"), "utf-8")
    done = subprocess.run([CHECK_WORKFLOWS, wrong], capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert '"walker" is not defined' in done.stdout
