"""The entry point of the chart's helper containers. The first argument selects one of `_ROLES`."""

import logging
import math
import os
import secrets
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, NoReturn

from meshfold_core.errors import MeshfoldError
from meshfold_core.logs import get_logger
from meshfold_mesh.base.files import as_config_error
from meshfold_ops.deploy.kubernetes.api import update_secret
from meshfold_ops.deploy.kubernetes.certificates import create_ca, issue_certificate
from meshfold_ops.deploy.kubernetes.controller import Controller
from meshfold_ops.deploy.kubernetes.passphrase import store_passphrase
from meshfold_ops.deploy.kubernetes.pod import VoterPod, log
from meshfold_ops.deploy.kubernetes.prepare import prepare
from meshfold_ops.deploy.kubernetes.probes import require_voter
from meshfold_ops.deploy.kubernetes.reloader import Reloader
from meshfold_ops.deploy.kubernetes.store_guard import check_store, require_cluster
from meshfold_ops.deploy.kubernetes.worker import join_worker
from meshfold_ops.deploy.offline_upgrade import has_data, plan_upgrade, run_upgrade

__all__ = ()

RECONCILE_INTERVAL_S: Final = 3.0
BACKOFF_S_MAX: Final = 20.0
#: How long the hooks of the chart retry. Helm waits for five minutes.
HOOK_S: Final = 240.0


def _retry(operation: Callable[[], None], timeout_s: float = math.inf) -> None:
    """Retry an operation with backoff until it succeeds, and log each new error. Exit with 1 on timeout."""
    deadline = time.monotonic() + timeout_s
    reason = ""
    backoff_s = 1.0
    while time.monotonic() < deadline:
        try:
            return operation()
        except MeshfoldError as error:
            if str(error) != reason:
                log.warning("waiting: %s", reason := str(error))
        time.sleep(backoff_s := min(1.5 * backoff_s, BACKOFF_S_MAX))
    sys.exit(1)


def _repeat(step: Callable[[], None]) -> NoReturn:
    while True:
        _retry(step)
        time.sleep(RECONCILE_INTERVAL_S)


def _health_port() -> int:
    return int(os.environ["MESHFOLD_HEALTH_LISTEN"].rpartition(":")[2])


def _folder() -> Path:
    return Path(os.environ["MESHFOLD_STATE_DIR"])


def _token_file() -> Path:
    return Path(os.environ["MESHFOLD_JOIN_TOKEN_FILE"])


def _pod(secret: str) -> VoterPod:
    return VoterPod(secret, os.environ["POD_NAME"], _folder())


def _mesh_secrets(*names: str) -> None:
    for name in names:
        _retry(partial(update_secret, name, {}), HOOK_S)


def _passphrase(*arguments: str) -> None:
    _retry(partial(store_passphrase, secrets.token_urlsafe(32).encode(), *arguments), HOOK_S)


def _certificate(mode: str, ca_secret: str, tls_secret: str, *hosts: str) -> None:
    if mode == "create-ca":
        _retry(partial(create_ca, ca_secret, tls_secret), HOOK_S)
    _retry(partial(issue_certificate, ca_secret, tls_secret, *hosts), HOOK_S)


def _upgrade(folder: str) -> None:
    def upgrade() -> None:
        with as_config_error("upgrade"):
            plan = plan_upgrade([Path(folder)] if has_data(Path(folder)) else [])
            run_upgrade(plan, lambda step: log.info("copying %s to %s", step.path, step.backup))

    _retry(upgrade)


def _check_store(volume: str, replicas: str) -> None:
    server = Path(volume), os.environ["POD_NAME"], int(replicas)
    try:
        check_store(*server)
    except MeshfoldError as error:
        sys.exit(str(error))
    _retry(partial(require_cluster, *server))


def _reload(folder: str, pid_file: str, port: str) -> None:
    _repeat(Reloader(Path(folder), Path(pid_file), int(port)).step)


def _prepare(secret: str) -> None:
    _retry(lambda: prepare(_pod(secret), _token_file()))


def _control(secret: str) -> None:
    controller = Controller(_health_port())
    _repeat(lambda: controller.step(_pod(secret)))


def _join() -> None:
    _retry(partial(join_worker, _folder(), _token_file()))


def _test(*hosts: str) -> None:
    for host in hosts:
        _retry(partial(require_voter, host, _health_port()), HOOK_S)
        log.info("%s is a ready voter", host)


_ROLES: Final[dict[str, Callable[..., None]]] = {
    "mesh-secrets": _mesh_secrets,
    "passphrase": _passphrase,
    "certificate": _certificate,
    "upgrade": _upgrade,
    "check-store": _check_store,
    "reload": _reload,
    "prepare": _prepare,
    "control": _control,
    "join": _join,
    "test": _test,
}


def _main(role: str, *arguments: str) -> None:
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    # The chart blocks SIGTERM while Python starts, so an early signal is delivered here.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    logging.basicConfig(level=logging.INFO, format="%(levelname)s %(message)s")
    # httpx logs every request at the INFO level.
    get_logger("httpx").setLevel(logging.WARNING)
    _ROLES[role](*arguments)


if __name__ == "__main__":
    _main(*sys.argv[1:])
