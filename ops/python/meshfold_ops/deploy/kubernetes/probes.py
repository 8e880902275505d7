"""Queries the health endpoints of nodes."""

from __future__ import annotations

import functools
import re
from typing import Final

import httpx

from meshfold_core.errors import ConfigError

__all__ = ("leads", "require_voter")

TIMEOUT_S: Final = 10.0


def leads(port: int) -> bool:
    """Whether the node in this pod runs and leads the voters."""
    page = _get("127.0.0.1", port, "/metrics")
    return (
        re.search(r'^meshfold_consensus_is_leader\{group="control",.* 1\.0$', page, re.MULTILINE) is not None
    )


def require_voter(host: str, port: int) -> None:
    """Return if the node at a host is ready and takes part in the control log.

    :raises ConfigError: with the node's response, if it does not
    """
    page = _get(host, port, "/readyz?verbose")
    if "[+] control log" not in page or "[-]" in page:
        raise ConfigError(f"{host} is not a ready voter: {'; '.join(page.splitlines())}", item=host)


@functools.cache
def _client() -> httpx.Client:
    """Return a client without a proxy. Each request has a new connection, because pods are replaced."""
    return httpx.Client(timeout=TIMEOUT_S, limits=httpx.Limits(max_keepalive_connections=0), trust_env=False)


def _get(host: str, port: int, path: str) -> str:
    """Return a page, or the text of the error."""
    try:
        return _client().get(httpx.URL(scheme="http", host=host, port=port, raw_path=path.encode())).text
    except httpx.HTTPError as error:
        return str(error)
