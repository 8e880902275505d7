"""The chart, rendered by Helm's own code without a cluster."""

import copy
from pathlib import Path
from typing import Any, Final

import helm_python
import yaml

__all__ = ("BASE", "BUNDLED", "CHART", "RELEASE", "Chart", "Objects", "merged", "parse_objects", "pods")

CHART: Final = Path(__file__).resolve().parents[1] / "meshfold"
RELEASE: Final = "demo"
#: A release with an external NATS server and existing secrets.
BASE: Final[dict[str, Any]] = {
    "mesh": {"root": {"existingSecret": "mesh-root"}},
    "broker": {"url": "nats://broker:4222", "auth": {"existingSecret": "broker-login"}},
}
#: Merged into `BASE`, this gives the defaults of the chart.
BUNDLED: Final[dict[str, Any]] = {
    "mesh": {"root": {"existingSecret": ""}},
    "broker": {"url": "", "auth": {"existingSecret": ""}},
}
Objects = dict[tuple[str, str], dict[str, Any]]


def merged(values: dict[str, Any], over: dict[str, Any]) -> dict[str, Any]:
    """Merge `over` into `values`, key by key, as Helm does."""
    result = copy.deepcopy(values)
    for key, value in over.items():
        old = result.get(key)
        result[key] = merged(old, value) if isinstance(old, dict) and isinstance(value, dict) else value
    return result


def parse_objects(files: dict[str, str]) -> Objects:
    """Return the objects of rendered templates by kind and name."""
    objects: Objects = {}
    for name, text in files.items():
        if name.endswith("NOTES.txt"):
            continue
        for document in yaml.load_all(text, yaml.CSafeLoader):
            if document:
                key = (document["kind"], document["metadata"]["name"])
                assert key not in objects, f"{key} twice"
                objects[key] = document
    return objects


class Chart:
    """Lints and renders the chart."""

    def __init__(self, folder: Path = CHART) -> None:
        self._folder = folder

    def lint(self, values: dict[str, Any]) -> list[str]:
        """Return the messages of `helm lint --strict`, without hints."""
        found = helm_python.lint(str(self._folder), values, strict=True)
        return [*found["errors"], *(m["error"] for m in found["messages"] if m["severity"] > 1)]

    def files(self, values: dict[str, Any]) -> dict[str, str]:
        """Render the chart, and return the text of each template.

        Raises the errors of Helm; the schema is checked first.
        """
        with helm_python.Chart.load(str(self._folder)) as chart:
            chart.validate_schema(values)
            return chart.render(values, name=RELEASE, namespace="plant")

    def render(self, values: dict[str, Any] | None = None) -> Objects:
        """Render the chart with `BASE` and these values, and return the objects by kind and name."""
        return parse_objects(self.files(merged(BASE, values or {})))

    def notes(self, values: dict[str, Any] | None = None) -> str:
        """Return the rendered NOTES.txt."""
        return self.files(merged(BASE, values or {}))["meshfold/templates/NOTES.txt"]


def pods(objects: Objects) -> Objects:
    """Return the spec of every pod, by the object that creates it."""
    found = {
        key: one["spec"]["template"]["spec"]
        for key, one in objects.items()
        if "template" in one.get("spec", {})
    }
    return found | {key: one["spec"] for key, one in objects.items() if key[0] == "Pod"}
