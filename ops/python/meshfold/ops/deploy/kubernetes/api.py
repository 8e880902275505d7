"""The three requests to the Kubernetes API that the controller needs. They use the service account of the pod."""

from __future__ import annotations

import json
import os
import ssl
from base64 import b64decode, b64encode
from collections.abc import Mapping
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode

from meshfold.core.errors import ConfigError

__all__ = ("read_secret", "running_pods", "update_secret")

ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT_S: Final = 20.0


def read_secret(name: str) -> dict[str, bytes]:
    """Return the entries of a Secret.

    :raises ConfigError: if the API cannot be reached, or refuses the request
    """
    return {key: b64decode(text) for key, text in _request("GET", f"secrets/{name}").get("data", {}).items()}


def update_secret(name: str, entries: Mapping[str, bytes | None]) -> None:
    """Set entries of a Secret atomically, and keep the others. None deletes an entry. Raises as `read_secret`."""
    data = {key: None if raw is None else b64encode(raw).decode() for key, raw in entries.items()}
    _request("PATCH", f"secrets/{name}", json.dumps({"data": data}))


def running_pods(selector: str) -> list[str]:
    """Return the ids of the running pods that match a label selector, sorted. Raises as `read_secret`."""
    query = urlencode({"labelSelector": selector, "fieldSelector": "status.phase=Running"})
    return sorted(pod["metadata"]["uid"] for pod in _request("GET", f"pods?{query}")["items"])


def _request(method: str, path: str, body: str | None = None) -> Any:
    try:
        # Kubernetes replaces the token before it expires, so it is read each time.
        namespace, token = ((ACCOUNT / name).read_text().strip() for name in ("namespace", "token"))
        headers = {"authorization": f"Bearer {token}", "content-type": "application/merge-patch+json"}
        connection = HTTPSConnection(
            os.environ["KUBERNETES_SERVICE_HOST"],
            int(os.environ["KUBERNETES_SERVICE_PORT"]),
            timeout=TIMEOUT_S,
            context=ssl.create_default_context(cafile=ACCOUNT / "ca.crt"),
        )
        try:
            connection.request(method, f"/api/v1/namespaces/{namespace}/{path}", body, headers)
            answer = connection.getresponse()
            if answer.status != 200:
                raise HTTPException(f"{answer.status} {answer.reason}")
            return json.load(answer)
        finally:
            connection.close()
    except (OSError, HTTPException, KeyError, ValueError) as error:
        raise ConfigError(
            f"{method} {path} failed at the Kubernetes API: {error}",
            fix="run this in a voter's pod, and check its Role and the network policy",
            item=path,
        ) from error
