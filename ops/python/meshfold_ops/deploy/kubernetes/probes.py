"""Queries the health endpoints of nodes and NATS servers."""

import functools
import re
from typing import Final

import httpx

from meshfold_core.errors import ConfigError

__all__ = ("is_clustered", "leads", "node_at", "require_voter")

TIMEOUT_S: Final = 10.0


def leads(port: int) -> bool:
    """Whether the node in this pod runs and leads the voters."""
    page = _get("127.0.0.1", port, "/metrics")
    return (
        re.search(r'^meshfold_consensus_is_leader\{group="control",.* 1\.0$', page, re.MULTILINE) is not None
    )


def node_at(host: str, port: int) -> tuple[str, str] | None:
    """Return the name and the id of the node at a host, or None if none responds."""
    page = _get(host, port, "/metrics")
    labels = re.search(r'^meshfold_node_info\{id="(\w+)",.*node="([^"]+)"', page, re.MULTILINE)
    return None if labels is None else (labels[2], labels[1])


def is_clustered(host: str, port: int) -> bool:
    """Whether a NATS server responds at this monitoring port, and is configured as part of a cluster."""
    return '"cluster_port"' in _get(host, port, "/varz")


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
