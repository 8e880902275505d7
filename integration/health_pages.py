"""Reads the health checks and metrics of a process."""

import contextlib
import http.client
import re

from integration.machines import RUN_S


def ask(address: str, path: str) -> tuple[int, str]:
    """Return status and text of a page, or status 0 if there is no answer."""
    connection = http.client.HTTPConnection(address, timeout=RUN_S)
    with contextlib.closing(connection):
        try:
            connection.request("GET", path)
            answer = connection.getresponse()
            return answer.status, answer.read().decode()
        except OSError:
            return 0, ""


def address_in(errors: str) -> str:
    """Return the address that a process has printed on stderr, or an empty text."""
    found = re.search(r"health on http://(\S+)/readyz", errors)
    return found[1] if found else ""
