"""Generate the table of the chart's values, and the schema of its value `config`,
or check that they are up to date.

python -m tools.chart_values          write docs/reference/chart-values.md, and `config` in values.schema.json
python -m tools.chart_values --check  exit with 1 if one of them is outdated, or if a value has no description

The table comes from the `# --` comments in helm/meshfold/values.yaml.
The schema of `config` comes from the types of the node's settings, without those that the chart sets itself.
"""

import json
import re
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from meshfold_mesh.member.config import json_schema

ROOT = Path(__file__).resolve().parent.parent
VALUES = Path("helm/meshfold/values.yaml")
SCHEMA = Path("helm/meshfold/values.schema.json")
TABLE = Path("docs/reference/chart-values.md")
KEY = re.compile(r"^(?P<indent> *)(?P<key>[A-Za-z_][\w.-]*):(?:\s|$)")
#: Settings that are not allowed in `config`, because the chart sets them from other values with
#: environment variables.
SET_BY_CHART = frozenset(
    (
        "name",
        "state_dir",
        "app",
        "read",
        "health_listen",
        "shutdown_timeout",
        "join_token_file",
        "nats",
        "creds",
        "nkey",
        "user",
    )
    + ("password_file", "token_file", "ca", "cert", "key", "temporary_state")
)
HEAD = """# Values of the chart

The chart rejects values that are not in this table. tools/chart_values.py generates the table
from helm/meshfold/values.yaml.

| value | default | description |
|---|---|---|
"""


@dataclass(frozen=True)
class Value:
    """A value with its path, its default and its description."""

    path: str
    default: Any
    text: str


def described(source: str) -> list[Value]:
    """Return all values that have a description, in the order of the file."""
    defaults = yaml.safe_load(source)
    values: list[Value] = []
    path: list[tuple[int, str]] = []
    text: list[str] = []
    for line in source.splitlines():
        stripped = line.strip()
        if stripped.startswith("# --"):
            text = [stripped.removeprefix("# --").strip()]
            continue
        if stripped.startswith("#"):
            if text:
                text.append(stripped.removeprefix("#").strip())
            continue
        match = KEY.match(line)
        if match is None:
            text = []
            continue
        indent = len(match["indent"])
        path = [*((i, key) for i, key in path if i < indent), (indent, match["key"])]
        if text:
            keys = [key for _, key in path]
            values.append(Value(".".join(keys), _at(defaults, keys), " ".join(text)))
        text = []
    return values


def _at(defaults: Any, keys: list[str]) -> Any:
    for key in keys:
        defaults = defaults[key]
    return defaults


def undescribed(source: str) -> list[str]:
    """Return the paths of values without a description, neither of their own nor of a value above them."""
    known = {value.path for value in described(source)}

    def walk(node: Any, path: str) -> list[str]:
        if path in known:
            return []
        if isinstance(node, dict) and node:
            return [
                value
                for key, child in node.items()
                for value in walk(child, f"{path}.{key}" if path else key)
            ]
        return [path]

    return walk(yaml.safe_load(source), "")


def table(source: str) -> str:
    """Return the page of the manual."""
    rows = []
    for value in described(source):
        default = json.dumps(value.default).replace("|", "\\|")
        rows.append(f"| `{value.path}` | `{default}` | {value.text.replace('|', chr(92) + '|')} |\n")
    return HEAD + "".join(rows)


def schema(source: str) -> str:
    """Return values.schema.json with the current settings of nodes."""
    document = json.loads(source)
    node = dict(json_schema()["$defs"]["NodeSettings"])
    properties = {key: child for key, child in node["properties"].items() if key not in SET_BY_CHART}
    document["$defs"]["config"] = {"type": "object", "properties": properties, "additionalProperties": False}
    # A list or a map of plain values takes one line.
    text = json.dumps(document, indent=2)
    return (
        re.sub(r"[{\[]\n(?:.*[^{\[\n]\n)*? *[}\]]", lambda match: json.dumps(json.loads(match[0])), text)
        + "\n"
    )


def main(arguments: list[str], root: Path = ROOT) -> int:
    """Write the files, or only check them."""
    values = (root / VALUES).read_text(encoding="utf-8")
    wanted = {TABLE: table(values), SCHEMA: schema((root / SCHEMA).read_text(encoding="utf-8"))}
    problems = [f"{VALUES}: {path} has no description" for path in undescribed(values)]
    for path, text in wanted.items():
        if arguments != ["--check"]:
            (root / path).write_text(text, encoding="utf-8")
        elif not (root / path).exists() or (root / path).read_text(encoding="utf-8") != text:
            problems.append(f"{path} is outdated: run python -m tools.chart_values")
    for problem in problems:
        sys.stderr.write(f"chart: {problem}\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
