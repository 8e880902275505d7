"""A dictionary that stands in for the Secrets of a namespace."""

from collections.abc import Mapping

import pytest

from meshfold_ops.deploy.kubernetes import api

Secrets = dict[str, dict[str, bytes]]


def replace_secrets(monkeypatch: pytest.MonkeyPatch) -> Secrets:
    """Make the chart's containers use the returned dictionary instead of the Kubernetes API."""
    found: Secrets = {}

    def update_secret(name: str, entries: Mapping[str, bytes | None]) -> None:
        merged = {**found.get(name, {}), **entries}
        found[name] = {key: raw for key, raw in merged.items() if raw is not None}

    monkeypatch.setattr(api, "read_secret", lambda name: dict(found.get(name, {})))
    monkeypatch.setattr(api, "update_secret", update_secret)
    monkeypatch.setattr(api, "delete_secret", found.pop)
    monkeypatch.setattr(api, "make_immutable", lambda name: None)
    return found
