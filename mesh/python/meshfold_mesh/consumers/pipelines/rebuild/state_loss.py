"""Rejects a version that would discard state which it cannot rebuild."""

from meshfold_core.errors import WiringError
from meshfold_mesh.consumers.pipelines.analysis.state_sources import RebuildNeeds
from meshfold_mesh.consumers.runner import RunContext, TaskDefinition
from meshfold_mesh.consumers.salvage import STATE_LOSS, accepts_state_loss
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_mesh.protocol.gaps import rewind_command

__all__ = ("missing_input", "require_no_loss")


async def missing_input(context: RunContext, needs: RebuildNeeds, stored_ns: tuple[int, int]) -> str:
    """Return which input a rebuild would lack, or an empty string. See `require_no_loss`."""
    first_ns, last_ns = stored_ns
    for route, age_ns in needs.ages_ns.items():
        expired_ns = context.log.outboxes.expired_ns([route])
        if not route.local and (state := await context.log.state(route)) is not None:
            if state.lost_events and age_ns >= END_OF_TIME_NS:
                return f"the store has lost events of {route.text}"
            expired_ns = (state.expired_ns or last_ns) if state.has_expired_events else 0
        if expired_ns > max(first_ns, last_ns - age_ns):
            return f"events of {route.text} that it includes have expired"
    return ""


async def require_no_loss(
    context: RunContext,
    task: TaskDefinition,
    change: str,
    needs: RebuildNeeds,
    *,
    stored_ns: tuple[int, int],
    node: str,
) -> None:
    """Return if the state can be rebuilt, or a rewind accepts its loss.

    It also raises the errors of `DurableLog.state`.

    :param change: why the saved state does not fit
    :param stored_ns: when the first and the last input of that state were stored
    :param node: the node that has the checkpoint, or an empty string with failover
    :raises WiringError: otherwise
    """
    why = needs.obstacle or await missing_input(context, needs, stored_ns)
    if why and not await accepts_state_loss(context, task):
        name = task.name.consumer
        raise WiringError(
            f"{name} cannot continue: {change}. That state would be lost, because {why}",
            fix=f"roll back to the earlier version, or accept that with `{rewind_command(name, 0, node)}`",
            item=name,
            because=STATE_LOSS,
        )
