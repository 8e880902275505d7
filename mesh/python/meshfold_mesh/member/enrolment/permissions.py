"""Maps grants to NATS permissions, using only allow lists.

The table lists the subjects that each action may publish and subscribe to. The broker is only the first line
of defence: every node still checks the signatures and grants of what the broker delivers.
"""

from collections.abc import Iterable, Sequence
from functools import lru_cache

from meshfold_core.model.registry import Action
from meshfold_mesh.protocol.subjects import GROUP, Subjects
from meshfold_mesh.transport.broker import Permissions
from meshfold_security import Grant, Identity

__all__ = ("base_permissions", "permissions")

#: action -> (classes published under our own site, classes subscribed from any site)
_TABLE: dict[Action, tuple[tuple[str, ...], tuple[str, ...]]] = {
    Action.OWN: (("m", "d", "x"), ("w", "c")),
    Action.META_READ: (("c",), ("m",)),
    Action.PAYLOAD_OPEN: (("c",), ("d",)),
    Action.WRITE_REQUEST: (("w",), ()),
    Action.DEBUG_READ: ((), ("x",)),
}
_RATES = (False, True)


def base_permissions(tag: bytes, subjects: Subjects) -> Permissions:
    """Return the permissions that every node has. They name no voter, so they outlast all voters."""
    return Permissions(
        pub=(subjects.voter_queries(None), subjects.voter_list_wanted(tag)),
        sub=(
            subjects.voter_list(None),
            subjects.voter_list(tag),
            f"{subjects.inbox(tag)}.>",
            subjects.node("k", tag),
            subjects.node("q", tag),
            subjects.every("p"),
        ),
    )


@lru_cache(maxsize=256)
def _rows_of(actions: Action) -> tuple[tuple[tuple[str, ...], tuple[str, ...]], ...]:
    return tuple(row for action, row in _TABLE.items() if actions & action)


def permissions(
    identity: Identity, grants: Iterable[Grant], subjects: Subjects, voters: Sequence[bytes] = ()
) -> Permissions:
    """Return the permissions of a node: its own inbox and key subject, and what its grants name."""
    base = base_permissions(identity.tag, subjects)
    publish = set(base.pub)
    subscribe = set(base.sub)
    # A login outlasts the rules, so it names no stream. The account has the streams of only this mesh.
    stored = subjects.in_stream("*")
    capabilities = {capability for grant in grants for capability in grant.capabilities}
    for capability in capabilities:
        if capability.actions & Action.OWN:
            publish.add(stored.entries(capability.pattern))
            publish.add(stored.pattern("sp", capability.pattern, own_site=False))
        for sends, hears in _rows_of(capability.actions):
            pattern = capability.pattern
            publish |= {subjects.pattern(frame_class, pattern, own_site=True) for frame_class in sends}
            subscribe |= {subjects.pattern(frame_class, pattern, own_site=False) for frame_class in hears}
    tags = [Identity.parse(voter).tag for voter in voters]
    if identity.tag in tags:
        # Every voter admits new nodes, and sends keys, the policy and the voter list.
        subscribe |= {subjects.every("e"), subjects.raft(GROUP, identity.tag)}
        subscribe |= {subjects.voter_queries(identity.tag), subjects.voter_list_wanted(None)}
        publish |= {
            subjects.every("k"),
            *(subjects.policy(identity.tag, is_low_rate=is_low) for is_low in _RATES),
        }
        publish |= {subjects.every("v"), subjects.every("q"), subjects.raft(GROUP, None)}
    if capabilities:
        publish |= {subjects.node("h", identity.tag), subjects.beats_from(identity.tag), subjects.every("q")}
        # Only voters receive all heartbeats. Others receive those of the voters, those sent to them,
        # and their own.
        subscribe |= {subjects.voter_beat(None, is_low_rate=is_low) for is_low in _RATES}
        subscribe |= {subjects.node("h", identity.tag), subjects.beats_to(identity.tag)}
        if identity.tag in tags:
            subscribe.add(subjects.beats)
            publish |= {subjects.voter_beat(identity.tag, is_low_rate=is_low) for is_low in _RATES}
    else:
        # Without a grant a node may query the voters only.
        publish |= {subjects.node("q", tag) for tag in tags}
    # A voter must respond to the other voters before it has a grant, because no grant can be issued without
    # its signature.
    answers = bool(capabilities) or identity.tag in tags
    if answers:
        # Do not use the server's `allow_responses`: a node could send itself a request with any reply subject
        # and then publish there, which would let it delete the stream.
        publish |= {subjects.inboxes, "$JS.FC.>"}
    if identity.tag in tags:
        publish |= {"$JS.API.>", "$JS.ACK.>", stored.every("s")}
    return Permissions(pub=tuple(sorted(publish)), sub=tuple(sorted(subscribe)))
