"""Keeps the rules of the mesh in sync with the values `rules` and `gatewayFiles` of the release."""

import tempfile
from pathlib import Path

from meshfold_core.errors import ConfigError
from meshfold_mesh.base.files import as_config_error
from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.rules import RulesPlan
from meshfold_ops.deploy.kubernetes.pod import VoterPod, log

__all__ = ("apply_rules",)


class _GatewayOutcome(Record, frozen=True):
    node: str
    outcome: str
    details: tuple[str, ...] = ()


class _PlanOutput(RulesPlan, frozen=True, kw_only=True):
    gateways: list[_GatewayOutcome]


def apply_rules(pod: VoterPod) -> bool:
    """Apply the rules of the release if they differ from the current rules.

    If the release has no rules, the operator manages them and nothing is changed.

    :returns: False if they were rejected, which is logged.
        The previous rules then remain in effect, and the controller continues
    """
    if not pod.plan.rules:
        return True
    try:
        with as_config_error("write the rules"), tempfile.TemporaryDirectory() as folder:
            _apply(pod, Path(folder))
    except ConfigError as error:
        log.error("the value `rules` is not in force: %s", error)
        return False
    return True


def _apply(pod: VoterPod, folder: Path) -> None:
    # The schema of the values allows no path that leaves the folder.
    for name, text in (pod.plan.gateway_files | {"rules.toml": pod.plan.rules}).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(text.encode())
    planned = pod.read(_PlanOutput, "rules", "plan", f"{folder}/rules.toml")
    if not planned.differs:
        return
    # One gateway must not hold back the rules of all nodes. It keeps its previous file.
    for gateway in planned.gateways:
        if gateway.outcome == "rejected":
            log.error("%s rejects its gateway file: %s", gateway.node, "; ".join(gateway.details))
    applied = pod.read(RulesPlan, "rules", "apply", f"{folder}/rules.toml", "--wait=0s")
    log.info("applied the rules as revision %d", applied.revision)
