"""Who may make a call, and about which objects.

Each `Call` has an `Access`. The node that serves it enforces that in `rpc/access_checks.py`, before the
handler runs, and docs/reference/calls.md is generated from it. No node answers a retired member.

The field `to` of a rule completes the error message `NAME may not ...`.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, TypeAlias

import msgspec

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.registry import Action

__all__ = (
    "Access",
    "Administers",
    "Carries",
    "ChangesKey",
    "ControlsConsumer",
    "Derived",
    "Either",
    "Holds",
    "HoldsAnyGrant",
    "Itself",
    "Leads",
    "Objects",
    "OnConsumer",
    "OnRoutes",
    "Owns",
    "ReadsKeys",
    "Rule",
    "RunsLinks",
    "SeesRoutes",
    "Stored",
    "StoredObject",
    "UsesStore",
    "Voter",
    "When",
    "names_in",
)


class Derived(msgspec.Struct, frozen=True):
    """Objects that a function computes from the request."""

    text: str
    names: Callable[[Any], Iterable[str]]


class Stored(msgspec.Struct, frozen=True):
    """Routes that only the serving node knows. Its handler is registered with a function that finds them."""

    text: str


class StoredObject(NamedTuple):
    """What the serving node knows of the grant or the consumer that a request names."""

    #: the patterns of the grant, or the inputs of the consumer
    routes: Sequence[str] = ()
    #: whether it is a consumer with failover
    has_failover: bool = False
    #: raised instead of a denial that would reveal the consumer to a member that may not list it
    unknown: MeshfoldError | None = None


#: The objects of a rule. A string is a field of the request, such as `route`. `entries.route` is a field of
#: a nested record, or of each record in a list.
Objects: TypeAlias = str | Derived


def names_in(request: object, objects: Objects) -> list[str]:
    """Return the names of the objects that a request is about, each once."""
    if isinstance(objects, Derived):
        return list(dict.fromkeys(objects.names(request)))
    values: list[Any] = [request]
    for field in objects.split("."):
        nested = (getattr(value, field) for value in values)
        values = [item for value in nested for item in _items(value)]
    return list(dict.fromkeys(values))


def _items(value: Any) -> Sequence[Any]:
    items: Sequence[Any] = value
    return items if isinstance(value, (list, tuple)) else (value,)


class Itself(msgspec.Struct, frozen=True):
    """The sender is the serving node."""


class Voter(msgspec.Struct, frozen=True):
    """The sender is a voter, or a learner that the root key has proposed as one."""


class RunsLinks(msgspec.Struct, frozen=True):
    """The sender may run the links to other sites."""


class HoldsAnyGrant(msgspec.Struct, frozen=True):
    """The sender holds a valid grant, or is the serving node."""

    to: str


class Holds(msgspec.Struct, frozen=True):
    """The sender holds one of some actions, on any route."""

    actions: Action
    to: str


class Administers(msgspec.Struct, frozen=True):
    """The sender holds KEY_ADMIN on some routes. A derived or stored object is a pattern."""

    to: str
    #: None stands for all routes
    routes: Objects | Stored | None = None


class OnRoutes(msgspec.Struct, frozen=True):
    """The sender holds an action on each route."""

    action: Action
    routes: Objects


class Owns(msgspec.Struct, frozen=True):
    """The sender holds OWN on each route. A denial is not audited, which suits `Either`."""

    routes: Objects


class UsesStore(msgspec.Struct, frozen=True):
    """The sender holds META_READ or OWN on each route, or carries it to other sites."""

    routes: Objects


class SeesRoutes(msgspec.Struct, frozen=True):
    """The sender may use each route in some way."""

    routes: Objects


class Carries(msgspec.Struct, frozen=True):
    """The sender may carry the routes of each pattern to other sites."""

    patterns: Objects


class OnConsumer(msgspec.Struct, frozen=True):
    """The sender holds one of some actions on the routes of a consumer. OWN lets it run that."""

    consumer: Objects
    actions: tuple[Action, ...] = (Action.OWN,)


class ControlsConsumer(msgspec.Struct, frozen=True):
    """The sender may run or administer a consumer with failover, or administers the inputs of another one.

    The handler is registered with a function that finds the consumer.
    """

    consumer: str
    #: a verb. `{action}` stands for that field of the request
    to: str


class Leads(msgspec.Struct, frozen=True):
    """The sender holds LEAD on an election, or may run the consumer that it belongs to."""

    election: str


class ReadsKeys(msgspec.Struct, frozen=True):
    """The sender may read a key of the control log, or all keys with a prefix."""

    key: str


class ChangesKey(msgspec.Struct, frozen=True):
    """The sender owns an application's key in the control log, or deletes one that it administers."""

    key: str
    operation: str


class Either(msgspec.Struct, frozen=True):
    """One of two rules holds."""

    first: Itself | Voter | RunsLinks | Holds | Owns
    second: Rule
    #: whether the error is that of the first rule if neither holds, and not that of the second
    reports_first: bool = False


class When(msgspec.Struct, frozen=True):
    """A rule that applies only if a field of the request is set, or not empty."""

    field: str
    rule: Rule


Rule: TypeAlias = (
    Itself
    | Voter
    | RunsLinks
    | HoldsAnyGrant
    | Holds
    | Administers
    | OnRoutes
    | Owns
    | UsesStore
    | SeesRoutes
    | Carries
    | OnConsumer
    | ControlsConsumer
    | Leads
    | ReadsKeys
    | ChangesKey
    | Either
    | When
)


class Access:
    """The rules that the sender of a call must all satisfy.

    :param scope: how the handler narrows the call further, such as by filtering its response, or by applying
        it only to the sender's own objects. A call without rules is open to all members, and must say this
    :raises TypeError: if there is neither a rule nor a scope
    """

    def __init__(self, *rules: Rule, scope: str = "") -> None:
        if not (rules or scope):
            raise TypeError("a call that is open to all members must state its scope")
        self.rules = rules
        self.scope = scope

    @property
    def needs_lookup(self) -> bool:
        """Whether a rule is about a `StoredObject`."""
        return any(
            isinstance(rule, ControlsConsumer)
            or (isinstance(rule, Administers) and isinstance(rule.routes, Stored))
            for rule in _nested(self.rules)
        )

    @property
    def fields(self) -> list[str]:
        """The fields of the request that the rules read."""
        return [
            value
            for rule in _nested(self.rules)
            for name, value in msgspec.structs.asdict(rule).items()
            if isinstance(value, str) and name != "to"
        ]


def _nested(rules: Iterable[Rule]) -> Iterator[Rule]:
    for rule in rules:
        yield rule
        if isinstance(rule, Either):
            yield from _nested((rule.first, rule.second))
        elif isinstance(rule, When):
            yield from _nested((rule.rule,))
