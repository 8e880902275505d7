"""`LocalClient`: queries the process that has a local route, if that runs on this machine.

That is this process, unless it is a command. A command has the identity of the node whose folder it uses.
With the folder of a voter or of a development mesh, it is the operator instead.
"""

from meshfold_core.errors import TransportTimeout
from meshfold_core.model.address import Address, escape_token
from meshfold_mesh.member.enrolment.restart_state import RestartState
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.protocol.lineage import LocateRoute
from meshfold_mesh.protocol.local_routes import LOCAL_LOCATE, LocalRoute
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_security import Identity

__all__ = ("LocalClient",)


class LocalClient:
    """The client of one node."""

    def __init__(self, me: ThisNode, requester: Requester, responder: Responder) -> None:
        self._me = me
        self._requester = requester
        self._responder = responder
        self.is_in_process = not me.quiet
        #: by tag: the other nodes in the folder of this command that have a local route
        self._holders: dict[bytes, Identity] = {}

    def holder(self, tag: bytes) -> Identity:
        """Return the node that is queried about the route with a tag."""
        return self._holders.get(tag, self._me.identity)

    async def ask[RequestT, ResponseT](
        self, tag: bytes, call: Call[RequestT, ResponseT], request: RequestT
    ) -> ResponseT:
        """Query the holder of a route. It raises the errors of `LocalStore` and of `Requester.ask`."""
        if self.is_in_process:
            return await self._responder.answer_self(call, request)
        try:
            return await self._requester.ask(self.holder(tag), call, request)
        except TransportTimeout:
            raise TransportTimeout(
                f"{self.holder(tag).name} does not respond, and only it can read its local routes",
                fix="start the node",
                timeout_s=call.timeout_s,
            ) from None

    async def locate(self, tag: bytes) -> LocalRoute:
        """Return a local route of its holder. It raises the errors of `ask`."""
        me = self._me
        has_outboxes = me.context.member == me.name and me.store.restart_state.outboxes_path.exists()
        if self.is_in_process or has_outboxes or tag in self._holders:
            return await self.ask(tag, LOCAL_LOCATE, LocateRoute(tag))
        return LocalRoute()

    async def locate_at(self, node: Identity, tag: bytes) -> LocalRoute:
        """Return a local route of another node. It has a state if that node has become its holder.

        It raises the errors of `Requester.ask`.
        """
        located = await self._requester.ask(node, LOCAL_LOCATE, LocateRoute(tag))
        if located.address and Address.parse(located.address).tag != tag:
            return LocalRoute()
        if located.state is None or self.is_in_process or not self._shares_folder_with(node):
            return LocalRoute(located.address)
        self._holders[tag] = node
        return located

    def _shares_folder_with(self, node: Identity) -> bool:
        context = self._me.context
        state = RestartState(context.state_dir / "nodes" / escape_token(node.name))
        return context.member == node.name or state.outboxes_path.exists()
