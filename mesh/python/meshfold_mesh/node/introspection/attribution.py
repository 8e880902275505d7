"""Separates what a node says about its own events from what it says about those of others."""

from collections.abc import Callable, Mapping

from msgspec import structs

from meshfold_core.errors import FrameRejected, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.ids import parse_event_id
from meshfold_mesh.protocol.lineage import Cause

__all__ = ("attribute",)


def attribute(
    tree: Cause,
    event: str,
    sender: str,
    producers: Mapping[bytes, str | None],
    may_publish: Callable[[Address], bool] = lambda _: False,
) -> Cause:
    """Return a response with `reported_by` on each event that its sender could not have produced.

    :param event: the id in the query
    :param producers: the producer ids that belong to the sender, each with the name of its task, if any
    :param may_publish: whether the sender's grants allow events on a route
    :raises FrameRejected: with reason `format` if it is about another event, or has an invalid id or route
    """

    def visit(cause: Cause) -> Cause:
        producer, _, tag, _ = parse_event_id(cause.event)
        address = Address.parse(cause.route) if cause.route else None
        is_own = False
        if producer in producers and address is not None:
            cause = structs.replace(cause, node=sender, task=producers[producer])
            is_own = address.tag == tag and may_publish(address)
        causes = list(map(visit, cause.causes))
        return structs.replace(cause, causes=causes, stored=False, reported_by=None if is_own else sender)

    if tree.event != event:
        raise FrameRejected("format", f"{sender} responded with the causes of another event")
    try:
        return visit(tree)
    except WiringError:
        raise FrameRejected("format", f"{sender} sent a cause with an invalid id or route") from None
