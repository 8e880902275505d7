"""Checks of a NATS server through its monitoring endpoint.

The endpoint shows listeners and feature flags, which clients cannot see.
"""

import json
import ssl
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import urlsplit

from meshfold_core.errors import ConfigError
from meshfold_core.extras import require_extra
from meshfold_ops.cli.check import CheckResult, check

__all__ = ("monitor_check", "server_info")

RESPONSE_TIMEOUT_S: Final = 2.0
#: The maximum size of the response. /varz is only a few kilobytes.
PAGE_BYTES_MAX: Final = 1024 * 1024


def server_info(url: str) -> dict[str, Any]:
    """Request `/varz` from the monitoring address of a nats-server.

    :param url: such as `http://127.0.0.1:8222`
    :raises ConfigError: if the address is invalid, no nats-server responds there,
        or the extra `web` is missing
    """
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.username or parts.password:
        raise ConfigError(
            f"{url!r} is not a monitoring address",
            fix="use one such as http://127.0.0.1:8222",
            item="--monitor",
        )
    require_extra("--monitor", "web", "httpx")
    import httpx

    page = b""
    try:
        with httpx.stream(
            "GET",
            url.rstrip("/") + "/varz",
            headers={"accept-encoding": "identity"},
            timeout=RESPONSE_TIMEOUT_S,
            verify=ssl.create_default_context(),
        ) as response:
            if not response.is_success:
                raise httpx.HTTPError(f"{response.status_code} {response.reason_phrase}")
            for chunk in response.iter_raw():
                page += chunk
                if len(page) > PAGE_BYTES_MAX:
                    break
        document = json.loads(page) if len(page) <= PAGE_BYTES_MAX else None
    except (httpx.HTTPError, httpx.InvalidURL, ValueError) as error:
        raise ConfigError(
            f"no nats-server responds at {url}: {error}",
            fix="start the server with -m 8222, or omit --monitor",
            item="--monitor",
        ) from None
    if not isinstance(document, dict) or "server_id" not in document:
        raise ConfigError(
            f"the service at {url} is not a nats-server",
            fix="pass the monitoring URL of the NATS server, or omit --monitor",
            item="--monitor",
        )
    return document


def monitor_check(facts: Mapping[str, Any]) -> CheckResult:
    """Check that the server has no unused listeners, and no feature flag that the client does not support."""
    problems: list[str] = []
    for protocol in ("mqtt", "websocket"):
        settings = facts.get(protocol)
        port = settings.get("port", 0) if isinstance(settings, Mapping) else 0
        if port:
            problems.append(f"{protocol} is open on port {port}")
    flags = facts.get("feature_flags")
    if isinstance(flags, Mapping) and flags.get("js_ack_fc_v2"):
        problems.append("js_ack_fc_v2 is on, whose acknowledgement subjects the client library cannot read")
    return check(
        "listeners",
        not problems,
        "; ".join(problems) or "no MQTT, no WebSocket, no feature flag that the client does not support",
        "remove them from the server's configuration, unless something else needs them",
    )
