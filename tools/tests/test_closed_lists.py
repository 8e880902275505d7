"""Every error class and every reason is used in the code and in a test, or is listed here as reserved."""

import re
import subprocess
import tomllib
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

#: Reserved on the wire for what later versions bring. A name leaves this list when its feature comes.
RESERVED: dict[str, dict[str, str]] = {
    "reject_reasons": {
        "entry": "log entries between voters",
        "conf": "changes of the set of voters",
        "relay": "messages between voters relayed by a third",
        "graph": "manifests that come from a peer",
    },
    "drop_reasons": {},
}
FAMILIES = {"MeshfoldError", "CoreError", "SecurityError", "ConsensusError", "MeshError"}


@cache
def sources() -> tuple[dict[Path, str], dict[Path, str]]:
    """Return the code and the tests, each by path."""
    listed = subprocess.run(
        ("git", "ls-files", "*.py", "*.rs"), cwd=ROOT, check=True, capture_output=True, text=True
    )
    code: dict[Path, str] = {}
    tests: dict[Path, str] = {}
    for name in listed.stdout.splitlines():
        path = Path(name)
        if path.name in ("registry.py", "registry.rs", "errors.py") or path == Path(__file__).relative_to(
            ROOT
        ):
            continue
        text = (ROOT / path).read_text("utf-8")
        is_test = "tests" in path.parts or path.parts[0] == "integration" or path.name.startswith("test_")
        (tests if is_test else code)[path] = text
    return code, tests


def found(pattern: str, texts: dict[Path, str]) -> bool:
    return any(re.search(pattern, text) for text in texts.values())


def error_names() -> list[str]:
    text = (ROOT / "core/python/meshfold_core/errors.py").read_text("utf-8")
    return [name for name in re.findall(r"^class (\w+)\(", text, re.MULTILINE) if name not in FAMILIES]


def reasons(kind: str) -> list[str]:
    return list(tomllib.loads((ROOT / "core/registry.toml").read_text("utf-8"))[kind])


@pytest.mark.parametrize("name", error_names())
def test_each_error_is_raised_and_a_test_expects_it(name: str) -> None:
    code, tests = sources()
    assert found(rf'\b{name}\(|"{name}"', code), f"nothing raises {name}"
    assert found(rf"\b{name}\b", tests), f"no test expects {name}"


@pytest.mark.slow
@pytest.mark.parametrize("kind", RESERVED)
def test_each_reason_is_given_and_a_test_expects_it(kind: str) -> None:
    code, tests = sources()
    # The state machines of actors have a key "entry", and "relay" and "graph" are names in tests.
    # They are not reasons.
    others = (
        "reflow_exports",
        "template_cases",
        "conftest",
        "test_complete_bills",
        "test_error_advice",
        "test_publish_many",
        "relay_tap",
    )
    tests = {path: text for path, text in tests.items() if path.stem not in others}
    # Neither is "relay" among the problems of a link.
    tests = {path: text.replace('problems.get("relay"', "") for path, text in tests.items()}
    # Nor is the machine "relay" of the simulation.
    tests = {
        path: text.replace('"relay"', "") if "testing" in path.parts or "SimulatedMesh" in text else text
        for path, text in tests.items()
    }
    missing = []
    for reason in reasons(kind):
        camel = "".join(part.capitalize() for part in reason.split("_"))
        given = found(rf'["\']{reason}["\']|Reason::{camel}\b', code)
        tested = found(rf'["\']{reason}["\']|Reason::{camel}\b', tests)
        if reason in RESERVED[kind]:
            assert not (given and tested), f"{reason} is no longer reserved: take it off the list"
        elif not (given and tested):
            missing.append(f"{reason}: {'never given' if not given else 'never expected by a test'}")
    assert not missing, "\n".join(missing)
