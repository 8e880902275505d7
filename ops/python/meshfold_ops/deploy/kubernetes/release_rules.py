"""Keeps the rules of the mesh in sync with the `rules` value of the release."""

from __future__ import annotations

from typing import Final

from meshfold_core.errors import ConfigError
from meshfold_mesh.protocol.rules import RulesPlan
from meshfold_ops.deploy.kubernetes.pod import VoterPod, log

__all__ = ("apply_rules",)

#: This entry of the release's Secret records that the current rules may come from the chart's values.
#: Removing the value then removes the rules too.
FROM_VALUES: Final = "rules-from-values"


def apply_rules(pod: VoterPod) -> bool:
    """Apply the rules of the release if they differ from the current rules.

    If the release has never had rules, the operator manages them and nothing is changed.

    :returns: False if they were rejected, which is logged.
        The previous rules then remain in effect, and the controller continues
    :raises ConfigError: if the Kubernetes API fails
    """
    text = pod.plan.rules.encode()
    if text:
        pod.publish({FROM_VALUES: "yes"})
    elif FROM_VALUES not in pod.entries:
        return True
    try:
        if pod.read(RulesPlan, "plan", "/dev/stdin", given=text).differs:
            applied = pod.read(RulesPlan, "apply", "/dev/stdin", given=text)
            log.info("applied the rules as revision %d", applied.revision)
    except ConfigError as error:
        log.error("the value `rules` is not in force: %s", error)
        return False
    if not text:
        pod.delete(FROM_VALUES)
    return True
