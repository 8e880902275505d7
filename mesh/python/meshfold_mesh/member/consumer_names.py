"""The elections and routes of consumers with failover.

One grant, with OWN on `consumer_pattern(name)`, covers all of them.
"""

import hashlib
import re
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from meshfold_consensus import check_name
from meshfold_core.errors import WiringError
from meshfold_core.model.address import Address, unescape_token
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_core.schema import Schema
from meshfold_mesh.member.authorization import EVERYTHING, missing_grant, require_admin
from meshfold_security import GrantStore, Identity
from meshfold_security.capability import Capability, pattern_covers

__all__ = (
    "CHANGELOGS",
    "TaskName",
    "allow_running",
    "consumer_pattern",
    "default_name",
    "is_valid_name",
    "may_list_consumer",
    "may_run",
    "require_consumer_control",
    "require_consumer_grant",
)

#: The addresses of all changelogs begin with this.
CHANGELOGS: Final = "state.internal.consumers."
_PREFIX: Final = "consumers/"


class TaskName(NamedTuple):
    """The name of a consumer, and that of one of its tasks."""

    consumer: str
    task: str

    @classmethod
    def of_election(cls, election: str) -> TaskName | None:
        """Return the task that an election is for. None for other elections."""
        consumer, _, task = election.removeprefix(_PREFIX).rpartition("/")
        return cls(consumer, task) if election.startswith(_PREFIX) and consumer else None

    @classmethod
    def of_changelog(cls, address: str) -> TaskName | None:
        """Return the task whose changelog has an address. None for other routes."""
        match address.split("."):
            case ["state", "internal", "consumers", consumer, task, "state"]:
                return cls(unescape_token(consumer), unescape_token(task))
            case _:
                return None

    @property
    def text(self) -> str:
        """`CONSUMER/TASK`, as queries name it."""
        return f"{self.consumer}/{self.task}"

    @property
    def election(self) -> str:
        """The election whose leader runs the task."""
        return f"{_PREFIX}{self.text}"

    @property
    def changelog(self) -> Route[bytes]:
        """The route with the state of the task."""
        return Route.parse(_address(self.consumer, self.task, "state").text, schema=Schema.bytes("changelog"))


def _address(consumer: str, task: str, variant: str) -> Address:
    return Address.of(
        "consumers", check_name(consumer), task, plane="state", layer="internal", variant=variant
    )


def consumer_pattern(consumer: str) -> str:
    """Return the pattern of all routes of a consumer.

    :raises WiringError: if the name is not valid
    """
    return ".".join((*_address(consumer, "main", "state").text.split(".")[:4], ">"))


def default_name(text: str) -> str:
    """Derive a valid consumer name from any string, such as a route.

    Different strings yield different names.
    """
    if is_valid_name(text):
        return text
    readable = re.sub("[^a-z0-9]+", "-", text.lower())[-36:].strip("-")
    return f"{readable or 'consumer'}-{hashlib.sha256(text.encode()).hexdigest()[:8]}"


def is_valid_name(name: str) -> bool:
    """Return whether a consumer may have a name."""
    try:
        consumer_pattern(name)
    except WiringError:
        return False
    return True


def require_consumer_grant(book: GrantStore, member: Identity, consumer: str, *actions: Action) -> None:
    """Check that a member holds a grant with one of the actions on a consumer's routes.

    :raises GrantDenied: if it does not; the message names the first action
    """
    address = _address(consumer, "main", "state")
    if not book.allows_any(member.tag, actions, address):
        raise missing_grant(member, actions[0], consumer_pattern(consumer), f"take part in {consumer}")


def may_run(book: GrantStore, member: Identity, name: str) -> bool:
    """Return whether a member may run the named consumer with failover."""
    return book.probe(member.tag, Action.OWN, _address(name, "main", "state")).allowed


def allow_running(capabilities: Iterable[Capability], name: str) -> bool:
    """Return whether a grant with these capabilities would make `may_run` true."""
    changelog = _address(name, "main", "state").text
    return any(
        permission.actions & Action.OWN and pattern_covers(permission.pattern, changelog)
        for permission in capabilities
    )


def may_list_consumer(book: GrantStore, member: Identity, name: str, inputs: Collection[str]) -> bool:
    """Return whether a member may see a consumer.

    It must be able to read or administer all inputs, or to run or administer the consumer's name.
    """
    held = [capability for grant in book.grants_of(member.tag) for capability in grant.capabilities]

    def holds(actions: Action, route: str) -> bool:
        return any(
            permission.actions & actions and pattern_covers(permission.pattern, route) for permission in held
        )

    controlling = Action.OWN | Action.KEY_ADMIN
    may_read = all(holds(Action.META_READ | controlling, route) for route in inputs or EVERYTHING)
    return may_read or holds(controlling, _address(name, "main", "state").text)


def require_consumer_control(
    book: GrantStore, member: Identity, name: str, inputs: Collection[str], action: str, *, failover: bool
) -> None:
    """Check that a member may change a consumer and see its dead letters.

    With failover, the member must be allowed to run or administer the name. Otherwise it must administer the
    inputs, or all routes if the consumer has no inputs.

    :raises GrantDenied: if it may not
    """
    if failover:
        require_consumer_grant(book, member, name, Action.OWN, Action.KEY_ADMIN)
    else:
        require_admin(book, member, f"{action} a consumer", inputs or EVERYTHING)
