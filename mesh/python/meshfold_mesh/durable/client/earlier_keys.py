"""Fetches the key of a past epoch when a node encounters a frame from that epoch.

The keys are kept only in memory.
"""

import shlex
import time
from collections.abc import Sequence
from typing import Any, Final, Literal

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import FrameRejected, GrantDenied
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.keys import EARLIER_KEY, FetchEarlierKey
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_mesh.rules.verbs import spell
from meshfold_security import Header, Keyring
from meshfold_security.capacity import MESH_ROUTES_MAX
from meshfold_security.epochs import unpack_vector
from meshfold_security.stamps import stamp_ms

__all__ = ("EarlierKeys", "KeyResult")

#: As in `EarlierKey`.
KeyResult = Literal["given", "before_permission", "gone", "not_ended"]
#: Number of denials that are cached, so that the frames of one epoch cause only one query.
REFUSALS_MAX: Final = 1024


class EarlierKeys:
    """Requests earlier keys from the voters on behalf of one node."""

    def __init__(self, me: ThisNode, trust: MeshTrust, keyring: Keyring, voters: VoterClient) -> None:
        self._me = me
        self._trust = trust
        self._keyring = keyring
        self._voters = voters
        self._refusals: dict[FetchEarlierKey, KeyResult] = {}
        #: The hashes of the grants that this node held when it was denied.
        self._grants: list[bytes] = []
        #: the arguments of `is_for_values` for which that is true
        self._for_values: BoundedDict[tuple[str, bytes, bool], None] = BoundedDict(4 * MESH_ROUTES_MAX)

    def is_for_values(self, address: str, key_epochs: bytes, *, payloads: bool) -> bool:
        """Return whether this node has got a key only to read the latest values of its route."""
        return (address, key_epochs, payloads) in self._for_values

    async def fetch(
        self, route: Route[Any], key_epochs: bytes, *, payloads: bool, wants_events: bool = False
    ) -> KeyResult:
        """Get the key for the epochs that a frame names, if they have ended.

        After `given`, the keyring has it.

        :param wants_events: whether a key that `is_for_values` counts as `before_permission`
        :raises GrantDenied: if this node currently has no permission for the route
        :raises MeshfoldError: the same as for `VoterClient.ask`
        """
        keyring = self._keyring
        vector = unpack_vector(key_epochs)
        if keyring.is_shredded(route.addr, vector):
            return "gone"
        if vector >= keyring.epochs.vector(route.addr.tokens, self._me.clock.now_ms()):
            return "not_ended"
        grants = list(self._me.grants)
        if grants != self._grants or len(self._refusals) >= REFUSALS_MAX:
            self._grants = grants
            self._refusals.clear()
        query = FetchEarlierKey(route.address, vector, payloads)
        is_for_values = self.is_for_values(route.address, key_epochs, payloads=payloads)
        if query in self._refusals and (wants_events or not is_for_values):
            return self._refusals[query]
        answer = await self._voters.ask(EARLIER_KEY, query)
        if answer.result == "unknown":
            return "not_ended"
        result = answer.result
        if result == "given":
            if answer.keys.keys() != ({"m", "d"} if payloads else {"m"}):
                raise FrameRejected("format", "a voter sent keys that were not requested")
            keyring.add_past(route.addr, vector, answer.keys)
            self._for_values.pop((route.address, key_epochs, payloads), None)
            if answer.is_for_values:
                self._for_values[route.address, key_epochs, False] = None
                self._for_values[route.address, key_epochs, payloads] = None
                result = "before_permission" if wants_events else result
        if result not in ("given", "not_ended") and grants == self._grants:
            self._refusals[query] = result
        return result

    def refused(self, routes: Sequence[Route[Any]]) -> list[str]:
        """Return those of some routes for which keys from before this node's permission were refused."""
        refusals = self._refusals.items()
        addresses = {Address.parse(query.route) for query, why in refusals if why == "before_permission"}
        return [route.text for route in routes if any(map(route.addr.covers, addresses))]

    async def is_invented(self, route: Route[Any], key_epochs: bytes) -> bool:
        """Return whether a frame names epochs that the voters have not announced.

        The result is not cached, because they may be announced later. It raises the errors of `fetch`.
        """
        vector = unpack_vector(key_epochs)
        if any(vector <= known for _, known in self._keyring.epochs.timeline(route.addr.tokens)):
            return False
        answer = await self._voters.ask(EARLIER_KEY, FetchEarlierKey(route.address, vector, payloads=False))
        return answer.result == "unknown"

    def refusal(self, route: Route[Any], header: Header) -> GrantDenied:
        """Return the error for a frame that predates this node's permission."""
        identity = self._me.identity
        day = time.strftime(
            "%Y-%m-%d", time.gmtime(min(stamp_ms(header.hlc), self._me.clock.now_ms()) // 1000)
        )
        # A grant to read from a given time provides no key that started earlier, regardless of what may be
        # replayed.
        actions = (Action.META_READ, Action.PAYLOAD_OPEN)
        is_limited = any(self._trust.book.opens_since(identity.tag, action, route.addr) for action in actions)
        reading = " --action META_READ --action PAYLOAD_OPEN" if is_limited else ""
        target = shlex.quote(spell(route.addr.pattern))
        return GrantDenied(
            f"{identity.name} may not read the events of {route.text} that were stored before it was"
            " granted access",
            fix=f"add `reads_since = {day}` to its role in rules.toml and run `meshfold rules apply`,"
            f" or grant temporary access: meshfold grant issue {identity.name} {target}{reading}"
            " --action REPLAY_READ",
            principal=identity.name,
            action="REPLAY_READ",
            route=route.text,
            because="their key was replaced before that",
        )
