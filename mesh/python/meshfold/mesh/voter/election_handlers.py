"""Answers the queries about elections.

A candidate needs a grant with LEAD that names the election. Any grant allows to see who leads. KEY_ADMIN on the election allows
to make the leader step down. The elections `work/NAME/TASK` need the grant of that work instead of LEAD.
"""

from __future__ import annotations

import re
from dataclasses import asdict
from typing import Any, Final

from meshfold.consensus import LEASE_S, Busy, Elections, Holder, Leadership, check_lease, election_address
from meshfold.core.errors import WiringError
from meshfold.core.model.registry import Action
from meshfold.mesh.member.authorization import require_action, require_admin
from meshfold.mesh.member.runtime import Runtime
from meshfold.mesh.member.work_names import TaskName, require_work
from meshfold.mesh.protocol.subjects import GROUP
from meshfold.mesh.rpc.responder import Responder
from meshfold.security import Identity
from meshfold.security.leadership import sign_leadership

__all__ = ("ElectionHandlers", "election_row")

_CLAIM: Final = re.compile(r"[0-9a-f]{16}")


def _leadership(found: Leadership | None) -> dict[str, Any]:
    """The answer for a leadership."""
    if found is None:
        return {"leader": None, "leader_id": None, "token": 0}
    return {"leader": found.leader, "leader_id": found.leader_id, "token": found.token.number}


def _lease_s(args: dict[str, Any]) -> float:
    """Return the lease duration of a query.

    :raises ConfigError: if it is too short or too long
    """
    asked = args.get("lease_s", LEASE_S)
    return check_lease(float(asked) if isinstance(asked, (int, float)) else 0.0)


def _token(args: dict[str, Any]) -> int:
    number = args.get("token")
    if not isinstance(number, int) or number <= 0:
        raise WiringError("a token is a positive number", item="token")
    return number


class ElectionHandlers:
    """Answers candidates. This voter's key signs the tokens of the winners."""

    def __init__(self, runtime: Runtime, responder: Responder, elections: Elections) -> None:
        self._runtime = runtime
        self._book = runtime.book
        self._elections = elections
        responder.answers("election_campaign", self.campaign)
        responder.answers("election_keep", self.keep)
        responder.answers("election_resign", self.resign)
        responder.answers("election_current", self.current)
        responder.answers("task_runner", self.task_runner)

    def _require_lead(self, sender: Identity, name: str) -> None:
        """Return if the sender may lead the election.

        :raises GrantDenied: if it may not
        :raises WiringError: if the name is invalid, or that of the voters' own group
        """
        if name == GROUP:
            raise WiringError(
                f"{GROUP} is the group of the voters, and not an election",
                fix="choose another name",
                item="election",
            )
        if (task := TaskName.of_election(name)) is not None:
            require_work(self._book, sender, task.work, Action.OWN)
        else:
            self._book.require(sender.tag, Action.LEAD, election_address(name), name)

    async def campaign(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Answer `election_campaign`: a token with the times of its lease, or when to ask again."""
        name = str(args.get("name", ""))
        self._require_lead(sender, name)
        claim = args.get("claim")
        if not isinstance(claim, str) or _CLAIM.fullmatch(claim) is None:
            raise WiringError("a claim is 16 hex digits", item="claim")
        holder = Holder(sender.tag.hex(), sender.name, claim, int(_lease_s(args) * 1000))
        found = await self._elections.campaign(name, holder)
        if isinstance(found, Busy):
            return {"leader": found.leader, "retry_ms": found.retry_ms}
        timing = self._elections.timing.lasting(holder.lease_ms)
        keys = self._runtime.keys
        cluster = self._runtime.context.cluster
        proof = sign_leadership(keys, cluster, sender.tag, name, found.number)
        return {"token": found.number, "proof": proof.hex(), **asdict(timing)}

    async def keep(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Answer `election_keep`: extend a lease. The grant is checked again, because it may have been revoked."""
        name = str(args.get("name", ""))
        self._require_lead(sender, name)
        if args.get("signer") and bytes.fromhex(args["signer"]) not in self._runtime.known_voters.replicas:
            # Nobody accepts the token of a removed voter. The lease ends, and the next one has a valid token.
            await self._elections.resign(name, sender.tag.hex(), _token(args))
        await self._elections.keep_alive(name, sender.tag.hex(), _token(args))
        return {}

    async def resign(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Answer `election_resign`: end a lease."""
        held = await self._elections.resign(str(args.get("name", "")), sender.tag.hex(), _token(args))
        return {"held": held}

    async def current(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Answer `election_current`: who leads."""
        self._require_any_grant(sender)
        return _leadership(await self._elections.current(str(args.get("name", ""))))

    async def task_runner(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Answer `task_runner`: who runs the task whose events have the id `producer`."""
        from meshfold.mesh.store import Origin

        self._require_any_grant(sender)
        for one in await self._elections.all():
            if Origin.logical(one.token.election.encode(), b"").producer.hex() == args.get("producer"):
                return _leadership(one)
        return _leadership(None)

    def _require_any_grant(self, sender: Identity) -> None:
        if not self._book.grants_of(sender.tag):
            require_action(self._book, sender, Action.META_READ, "see who leads")

    async def step_down(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Make the leader of an election step down. Return who that was."""
        name = str(args.get("name", ""))
        require_admin(self._book, sender, "make a leader step down", (election_address(name).text,))
        return _leadership(await self._elections.step_down(name))

    async def groups(self) -> list[dict[str, Any]]:
        """Every election with a leader, as rows of `status`."""
        return [election_row(one.token.election, _leadership(one)) for one in await self._elections.all()]


def election_row(name: str, found: dict[str, Any]) -> dict[str, Any]:
    """Return the row of an election among the groups of `meshfold status`."""
    return {
        "group": name,
        "kind": "election",
        "leader": found["leader"],
        "term": found["token"],
        "commit": found["token"],
        "token": f"{name}:{found['token']}" if found["leader"] is not None else None,
    }
