"""The list of checks that `meshfold status --checks` runs, and the checks of the local machine."""

import os
import shutil
import socket
import tempfile
from collections.abc import Mapping
from dataclasses import replace
from urllib.parse import urlsplit

from meshfold_core.errors import MeshfoldError
from meshfold_mesh.protocol.findings import DISK_BYTES_MIN
from meshfold_mesh.telemetry import TelemetrySettings, require_exporter
from meshfold_mesh.telemetry.settings import otlp_variable
from meshfold_mesh.transport.broker import find_server, server_version
from meshfold_ops.cli.check import CheckResult, check
from meshfold_ops.cli.mesh_checks import (
    clock_check,
    inspect_mesh,
    login_check,
    permission_check,
    plaintext_check,
    server_check,
    store_check,
)
from meshfold_ops.cli.monitor import monitor_check, server_info
from meshfold_ops.cli.options import Invocation
from meshfold_ops.cli.problem_checks import problem_checks

__all__ = ("exporter_check", "run_checks")

#: Timeout in seconds for connecting to the trace collector.
EXPORTER_S = 2.0


def run_checks(call: Invocation, monitor: str | None = None) -> list[CheckResult]:
    """Run all checks.

    :param monitor: monitoring address of the server, or None to skip its check
    :raises ConfigError: if no nats-server responds there
    """
    facts = server_info(monitor) if monitor is not None else None
    checks: list[CheckResult] = []
    try:
        checks.append(check("server", True, f"nats-server {server_version()} at {find_server()}"))
    except MeshfoldError as error:
        checks.append(check("server", False, error.what, error.fix))
    free = shutil.disk_usage(tempfile.gettempdir()).free
    checks.append(
        check(
            "disk", free >= DISK_BYTES_MIN, f"{free // 2**20} MiB free for temporary state", "free some space"
        )
    )

    checks.append(exporter_check(os.environ))

    checks.append(_port_check())
    if facts is not None:
        checks.append(monitor_check(facts))
    try:
        state = call.run(inspect_mesh, needs_keys=False)
    except MeshfoldError as error:
        checks.append(check("mesh", False, error.what, error.fix))
        return checks
    if facts is not None and (config := facts.get("jetstream", {}).get("config")):
        state = replace(state, store=state.store.with_config(config))
    checks += problem_checks(state.problems, state.reports, state.voters)
    checks += [server_check(state), store_check(state), permission_check(state), login_check(state)]
    checks += [clock_check(state), plaintext_check(state)]
    return checks


def _port_check() -> CheckResult:
    """Check that a port on loopback can be bound. `meshfold up` and the health pages need one."""
    try:
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
    except OSError as error:
        return check(
            "ports", False, f"cannot listen on 127.0.0.1: {error}", "bring the loopback interface up"
        )
    return check("ports", True, "can listen on 127.0.0.1")


def exporter_check(environ: Mapping[str, str]) -> CheckResult:
    """Check that the `OTEL_*` variables are valid and that the trace collector accepts connections."""
    name = "exporter"
    settings = TelemetrySettings.from_environ(environ)
    endpoint = otlp_variable(environ, "ENDPOINT")
    if not settings.on:
        return check(name, True, "disabled: OTEL_EXPORTER_OTLP_ENDPOINT is not set")
    try:
        require_exporter()
    except MeshfoldError as error:
        return check(name, False, error.what, error.fix)
    detail = f"exporters: {', '.join(settings.exporters)}"
    try:
        if endpoint and "otlp" in settings.exporters:
            detail = f"OTLP to {endpoint}"
            # The endpoint of gRPC needs no scheme.
            parts = urlsplit(endpoint if "//" in endpoint else f"//{endpoint}")
            port = parts.port or (443 if parts.scheme == "https" else 80)
            socket.create_connection((parts.hostname or "", port), EXPORTER_S).close()
    except (OSError, ValueError) as error:
        return check(name, False, f"cannot connect to {endpoint}: {error}", "start the trace collector")
    return check(name, True, "; ".join((detail, *settings.warnings)), warn=bool(settings.warnings))
