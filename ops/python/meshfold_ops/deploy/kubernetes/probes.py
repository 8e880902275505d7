"""Asks nodes for their state at their health ports."""

from __future__ import annotations

import re
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from typing import Final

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

    :raises ConfigError: with the node's answer, if it does not
    """
    page = _get(host, port, "/readyz?verbose")
    if "[+] control log" not in page or "[-]" in page:
        raise ConfigError(f"{host} is not a ready voter: {'; '.join(page.splitlines())}", item=host)


def _get(host: str, port: int, path: str) -> str:
    """Return a page, or the text of the error."""
    try:
        with closing(HTTPConnection(host, port, timeout=TIMEOUT_S)) as connection:
            connection.request("GET", path)
            return connection.getresponse().read().decode(errors="replace")
    except (OSError, HTTPException) as error:
        return str(error)
