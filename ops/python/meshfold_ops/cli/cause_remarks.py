"""Says why a tree of causes is incomplete, in the same words for the terminal and for an exported trace."""

from typing import Final

from meshfold_mesh.protocol.lineage import Cause, Missing, RemovedCause

__all__ = ("omission",)

_MISSING: Final[dict[Missing, str]] = {
    "expired": "it has expired",
    "denied": "reading its route is not granted",
    "no_key": "it is from before your permission (see `reads_since`), or its key was shredded",
    "local": "its route is stored only on {node}; run `meshfold why` on that machine",
    "not_stored": "it is not in the store; it may not be uploaded yet, or was replaced or lost",
}


def omission(tree: Cause) -> str | None:
    """Return a remark if direct causes of an event are omitted or unknown."""
    if not tree.known:
        return f"causes unknown: {_why_unknown(tree)}"
    if tree.truncated:
        return f"followed {sum(cause.direct for cause in tree.causes)} of {tree.parents or 'its'} causes"
    return None


def _why_unknown(tree: Cause) -> str:
    if isinstance(tree, RemovedCause):
        return f"it or its input was {tree.removed}"
    if tree.missing is not None:
        return _MISSING[tree.missing].format(node=tree.node)
    if tree.silent:
        return "no response"
    if tree.truncated:
        return "too deep or too many; run `meshfold why` for this event"
    # A node does not reveal the route, or whether it knows the event, to a user who may not read it.
    return "no reachable node retains it" + ("" if tree.route else ", or it is not granted")
