"""What each verb of the rules allows, and the way back from a refused action to the line that would allow it.

Users write a route as `OWNER/FAMILY/STREAM`. The verb decides which addresses that means.
Only a route for which a program has chosen a plane or a layer is written in full, as Meshfold prints it.
"""

from __future__ import annotations

import re
from typing import Final, Literal

from meshfold_consensus import check_name, election_address
from meshfold_core.errors import FrameRejected, WiringError
from meshfold_core.model.address import check_site, escape_token, unescape_token
from meshfold_core.model.registry import LAYERS, PLANES, Action
from meshfold_mesh.rules.reserved_names import RESERVED_NAMES
from meshfold_security.capability import Capability, check_pattern

__all__ = (
    "ADMIN",
    "CALLS",
    "EVENTS",
    "READING",
    "REQUESTS",
    "SELF",
    "VERBS",
    "Verb",
    "advice",
    "capabilities_of",
    "full_pattern",
    "route_pattern",
    "spell",
)

Verb = Literal["publishes", "reads", "calls", "serves", "runs", "consumes", "leads"]
VERBS: Final[tuple[Verb, ...]] = ("publishes", "reads", "calls", "serves", "runs", "consumes", "leads")
#: Stands for the name of the node.
SELF: Final = "{self}"

READING: Final = Action.META_READ | Action.PAYLOAD_OPEN | Action.VALIDATE
#: What `admin = true` allows.
ADMIN: Final = Capability(
    READING | Action.LEAD | Action.DEBUG_READ | Action.REPLAY_READ | Action.KEY_ADMIN, ">"
)

#: Where the addresses of events, of write requests, and of the state of a setpoint begin.
EVENTS: Final = "read.logical"
REQUESTS: Final = "write.logical"
SHADOWS: Final = "write.shadow"
#: Where the addresses of calls begin.
CALLS: Final = "query.logical"
_CHECKPOINTS: Final = "state.internal.consumers"
_ELECTIONS: Final = "state.internal.elections"
#: Ends the address that stands for the keys of an owner in the control log. They go with all its routes.
_APP_KEYS: Final = ".control.log.state"
#: An owner has the keys of its routes, so it may read them, too.
_OWNING: Final = Action.OWN | READING
_ON_ROUTES: Final[dict[Verb, tuple[tuple[Action, str], ...]]] = {
    "publishes": ((_OWNING, EVENTS),),
    "reads": ((READING, EVENTS), (READING, SHADOWS)),
    "calls": ((Action.WRITE_REQUEST, REQUESTS), (Action.WRITE_REQUEST, CALLS)),
    "serves": ((_OWNING, REQUESTS), (_OWNING, SHADOWS), (Action.OWN, CALLS)),
}
_ROUTE_FIX: Final = "write OWNER/FAMILY/STREAM; * stands for one part, and a final > for the rest"


def capabilities_of(verb: Verb, target: str) -> tuple[Capability, ...]:
    """Return what a right allows. The first capability is the one that the verb is about.

    :param target: without `{self}`
    :raises WiringError: if the target is not valid for the verb
    """
    if verb == "leads":
        pattern = f"{_ELECTIONS}.>" if target == "*" else election_address(target).text
        return (Capability(Action.LEAD, pattern),)
    if verb in ("runs", "consumes"):
        pattern = (
            f"{_CHECKPOINTS}.>" if target == "*" else f"{_CHECKPOINTS}.{escape_token(check_name(target))}.>"
        )
        return (Capability(_OWNING if verb == "runs" else Action.WRITE_REQUEST, pattern),)
    if "@" in target:
        if verb not in ("reads", "calls"):
            raise WiringError(f"`{verb}` cannot name a route of another site", item=target)
        usual = (entry for entry in _ON_ROUTES[verb] if entry[1] != SHADOWS)
        return tuple(Capability(actions, route_pattern(target, start)) for actions, start in usual)
    if "." in target and "/" not in target:
        return (Capability(_ON_ROUTES[verb][0][0], full_pattern(target)),)
    permissions = [Capability(actions, route_pattern(target, start)) for actions, start in _ON_ROUTES[verb]]
    owner, _, rest = target.partition("/")
    if verb in ("publishes", "reads") and rest == ">" and owner not in (*RESERVED_NAMES, "*"):
        permissions.append(Capability(permissions[0].actions, f"state.internal.{owner}{_APP_KEYS}"))
    return tuple(permissions)


def route_pattern(route: str, start: str = EVENTS) -> str:
    """Return the pattern of a route as users write it.

    It covers all variants of the route. `@SITE` or `@*` may follow it.

    :raises WiringError: if the text is no such route
    """
    path, at, site = route.partition("@")
    parts = path.split("/")
    if len(parts) > 3 or (len(parts) < 3 and parts[-1] != ">"):
        raise WiringError(f"{route!r} is not a route", fix=_ROUTE_FIX, item=route)
    if parts[-1] == ">":
        parts.pop()
    for part in parts:
        if part != "*":
            _check_part(part, route)
    while parts and parts[-1] == "*":
        parts.pop()
    if at:
        start = f"{start.partition('.')[0]}.site"
    if at and site != "*":
        return ".".join((start, *parts, *"*" * (3 - len(parts)), check_site(site)))
    return ".".join((start, *parts, ">"))


def _check_part(part: str, route: str) -> None:
    try:
        unescape_token(part)
    except WiringError:
        fix = _ROUTE_FIX
        if part and not set(part) & set("*>{}") and len(part.encode(errors="replace")) <= 16:
            fix = f"write it as {escape_token(part)}"
        raise WiringError(f"{part!r} cannot be a part of the route {route!r}", fix=fix, item=route) from None


def full_pattern(text: str) -> str:
    """Check an address, or the beginning of one, with plane and layer."""
    try:
        check_pattern(text)
    except FrameRejected:
        raise WiringError(f"{text!r} is not a route", fix=_ROUTE_FIX, item=text) from None
    plane, layer, *rest = text.split(".")
    if plane not in PLANES or layer not in LAYERS:
        raise WiringError(f"{text!r} is not a route", fix=_ROUTE_FIX, item=text)
    if spell(text) != text:
        raise WiringError(f"{text!r} has a shorter spelling", fix=f"write {spell(text)}", item=text)
    if (plane, layer) == ("state", "internal") and rest[0] in (*RESERVED_NAMES, "*", ">"):
        raise WiringError(
            f"{text!r} names routes of the mesh itself", fix="use runs, consumes or leads", item=text
        )
    return text


def spell(pattern: str) -> str:
    """Return a pattern or an address as users write it, if they can."""
    tokens = pattern.split(".")
    if tokens[1:2] == ["site"]:
        parts = [token for token in tokens[2:5] if token != ">"]
        while parts and parts[-1] == "*":
            parts.pop()
        site = tokens[5] if len(tokens) == 6 and tokens[5] != ">" else "*"
        return f"{'/'.join(parts if len(parts) == 3 else (*parts, '>'))}@{site}"
    if ".".join(tokens[:2]) in (EVENTS, REQUESTS, SHADOWS, CALLS):
        return "/".join(tokens[2:5])
    if pattern.startswith("state.internal.") and pattern.endswith(_APP_KEYS):
        return f"{tokens[2]}/>"
    return pattern


def advice(node: str, action: Action, pattern: str, election: str = "") -> str:
    """Say which line of the rules would let a node take an action.

    :param pattern: an address or a pattern; empty if any route would do
    :param election: the name of the election, for LEAD
    """
    line = _line_for(action, pattern, election)
    return f"to allow it, add `{line}` to a role of {node} in rules.toml, and run `meshfold apply`"


def _line_for(action: Action, pattern: str, election: str) -> str:
    if action is Action.LEAD:
        return f'leads = ["{election or "*"}"]'
    if pattern.startswith(f"{_CHECKPOINTS}.") and action is not Action.KEY_ADMIN:
        consumer = pattern.split(".")[3]
        verb = "consumes" if action is Action.WRITE_REQUEST else "runs"
        return f'{verb} = ["{"*" if consumer == ">" else unescape_token(consumer)}"]'
    route = spell(re.sub(r"_7b\w+_7d", "*", pattern)) or "OWNER/FAMILY/STREAM"
    if action is Action.OWN:
        verb = "serves" if pattern.startswith((REQUESTS, SHADOWS, CALLS)) else "publishes"
        return f'{verb} = ["{route}"]'
    if action is Action.WRITE_REQUEST:
        return f'calls = ["{route}"]'
    if action is Action.REPLAY_READ:
        return "reads_since = YYYY-MM-DD"
    return f'reads = ["{route}"]' if action & READING else "admin = true"
