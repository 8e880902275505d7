"""A new project takes Meshfold from where the user has installed it, and not by name from an index."""

import json
import tomllib
from importlib.metadata import PathDistribution
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from meshfold_ops.cli import new

GIT = "https://git.example/meshfold"


@pytest.mark.parametrize(
    ("origin", "url"),
    [
        ({"url": "file:///opt/my%20clone", "dir_info": {"editable": True}}, "file:///opt/my%20clone"),
        ({"url": GIT, "vcs_info": {"vcs": "git", "commit_id": "0a1b"}}, f"git+{GIT}@0a1b"),
        (None, None),
    ],
)
def test_the_dependency_names_the_origin_of_the_installation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, origin: object, url: str | None
) -> None:
    (tmp_path / "METADATA").write_text("Name: meshfold\nVersion: 7.1\n")
    if origin is not None:
        (tmp_path / "direct_url.json").write_text(json.dumps(origin))
    monkeypatch.setattr(new, "distribution", lambda _: PathDistribution(tmp_path))
    for create, name in ((new.new_app, "My Kilns!"), (new.new_gateway, "line_7")):
        create(tmp_path / name)
        document = tomllib.loads((tmp_path / name / "pyproject.toml").read_text())
        assert document["project"]["name"] in ("my-kilns", "line-7")
        for line in (*document["project"]["dependencies"], document["dependency-groups"]["dev"][0]):
            requirement = Requirement(line)
            assert (requirement.url, str(requirement.specifier)) == (url, "" if url else "==7.1")
