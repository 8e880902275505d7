"""A minimal Kubernetes API client for the controller, which uses the service account of the pod."""

import os
import re
import ssl
from base64 import b64decode, b64encode
from collections.abc import Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode

import httpx

from meshfold_core.errors import ConfigError

__all__ = ("active_pods", "delete_secret", "make_immutable", "read_secret", "update_secret", "volume_claims")

ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT_S: Final = 20.0
MANAGER: Final = "meshfold-controller"
#: The labels of the Secrets that the hooks create. They must not include
#: `app.kubernetes.io/instance`: Argo CD can track the objects of an application by that label, and prunes
#: those that the chart does not render.
LABELS: Final = {"app.kubernetes.io/managed-by": MANAGER, "app.kubernetes.io/part-of": "meshfold"}


def read_secret(name: str) -> dict[str, bytes]:
    """Return the entries of a Secret. A Secret that does not exist has none.

    :raises ConfigError: if the API cannot be reached, or rejects the request
    """
    secret = _request("GET", f"secrets/{name}", missing_ok=True)
    return {key: b64decode(text) for key, text in secret.get("data", {}).items()}


def update_secret(name: str, entries: Mapping[str, bytes | None]) -> None:
    """Set entries of a Secret atomically, and keep the others. None deletes an entry.

    A missing Secret is created, which only the hooks may do. Raises the same errors as `read_secret`.
    """
    data = {key: None if raw is None else b64encode(raw).decode() for key, raw in entries.items()}
    if not _request("PATCH", f"secrets/{name}", {"data": data}, missing_ok=True):
        # Unlike POST, server-side apply names the object in its URL, so the Role can allow `create` for
        # single names. It has no entries, so it removes none if another pod has created the Secret meanwhile.
        empty = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "labels": LABELS}}
        _request("PATCH", f"secrets/{name}?fieldManager={MANAGER}", empty, patch="apply-patch+yaml")
        _request("PATCH", f"secrets/{name}", {"data": data})


def delete_secret(name: str) -> None:
    """Delete a Secret. Idempotent. Raises the same errors as `read_secret`."""
    _request("DELETE", f"secrets/{name}", missing_ok=True)


def make_immutable(name: str) -> None:
    """Mark a Secret as immutable. Idempotent. Raises the same errors as `read_secret`."""
    _request("PATCH", f"secrets/{name}", {"immutable": True})


def active_pods(selector: str) -> dict[str, str]:
    """Return the id of each pending or running pod that matches a label selector, by name.

    Raises the same errors as `read_secret`.
    """
    # A pending pod may have joined already, and wait for the image of its app.
    return _list("pods", labelSelector=selector, fieldSelector="status.phase!=Succeeded,status.phase!=Failed")


def volume_claims(stateful_set: str) -> dict[str, str]:
    """Return the id of each volume claim that a pod of a StatefulSet would mount, by name.

    Raises the same errors as `read_secret`.
    """
    # Kubernetes finds them by name. A claim that was restored, or has outlasted a release, has other labels.
    pattern = re.compile(rf"state-{re.escape(stateful_set)}-\d+")
    return {name: uid for name, uid in _list("persistentvolumeclaims").items() if pattern.fullmatch(name)}


def _list(resource: str, **query: str) -> dict[str, str]:
    items = _request("GET", f"{resource}?{urlencode(query)}")["items"]
    return {item["metadata"]["name"]: item["metadata"]["uid"] for item in items}


def _request(
    method: str, path: str, body: object = None, *, patch: str = "merge-patch+json", missing_ok: bool = False
) -> Any:
    """Return the object of the response. With `missing_ok`, it is empty if the object does not exist."""
    try:
        # Kubernetes replaces the token before it expires, so it is read each time.
        namespace, token = ((ACCOUNT / name).read_text().strip() for name in ("namespace", "token"))
        headers = {"authorization": f"Bearer {token}"}
        if body is not None:
            headers["content-type"] = f"application/{patch}"
        url = httpx.URL(
            scheme="https",
            host=os.environ["KUBERNETES_SERVICE_HOST"],
            port=int(os.environ["KUBERNETES_SERVICE_PORT"]),
            raw_path=f"/api/v1/namespaces/{namespace}/{path}".encode(),
        )
        tls = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
        response = httpx.request(
            method, url, json=body, headers=headers, timeout=TIMEOUT_S, verify=tls, trust_env=False
        )
        if missing_ok and response.status_code == HTTPStatus.NOT_FOUND:
            return {}
        if response.status_code not in (HTTPStatus.OK, HTTPStatus.CREATED):
            raise httpx.HTTPError(f"{response.status_code} {response.reason_phrase}")
        return response.json()
    except (OSError, httpx.HTTPError, httpx.InvalidURL, KeyError, ValueError) as error:
        raise ConfigError(
            f"{method} {path} failed at the Kubernetes API: {error}",
            fix="if a Secret was deleted, apply the chart again. Otherwise check the pod's Role and the"
            " network policy",
            item=path,
        ) from error
