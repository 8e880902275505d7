"""Maps each verb of the rules to capabilities, and a denied action to the line that would allow it.

Users write a route as `OWNER/FAMILY/STREAM`, and the verb determines which addresses that means. A route is
written in full, as Meshfold prints it, only if a program has chosen its plane or layer.
"""

import re
from typing import Final, Literal, get_args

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
    "route_patterns",
    "spell",
)

Verb = Literal["publishes", "corrects", "declares", "reads", "calls", "serves", "runs", "consumes", "leads"]
VERBS: Final[tuple[Verb, ...]] = get_args(Verb)
#: The placeholder for the node's name.
SELF: Final = "{self}"

READING: Final = Action.META_READ | Action.PAYLOAD_OPEN | Action.VALIDATE
#: What `admin = true` allows.
ADMIN: Final = Capability(
    READING | Action.LEAD | Action.DEBUG_READ | Action.REPLAY_READ | Action.KEY_ADMIN | Action.DECLARE, ">"
)

#: The address prefixes of events, of write requests, and of a setpoint's state.
EVENTS: Final = "read.logical"
REQUESTS: Final = "write.logical"
SHADOWS: Final = "write.shadow"
#: The address prefix of calls.
CALLS: Final = "query.logical"
_CHECKPOINTS: Final = "state.internal.consumers"
_ELECTIONS: Final = "state.internal.elections"
#: The suffix of the address that represents an owner's keys in the control log. A permission for all of the
#: owner's routes includes them.
_APP_KEYS: Final = ".control.log.state"
#: An owner has the keys of its routes, so it may read them, too.
_OWNING: Final = Action.OWN | READING
_ON_ROUTES: Final[dict[Verb, tuple[tuple[Action, str], ...]]] = {
    "publishes": ((_OWNING, EVENTS),),
    # A correction is an event of the route. Only the rules say who may correct those of others.
    "corrects": ((_OWNING, EVENTS),),
    "declares": tuple((Action.DECLARE, start) for start in (EVENTS, REQUESTS, SHADOWS, CALLS)),
    "reads": ((READING, EVENTS), (READING, SHADOWS)),
    "calls": ((Action.WRITE_REQUEST, REQUESTS), (Action.WRITE_REQUEST, CALLS)),
    "serves": ((_OWNING, REQUESTS), (_OWNING, SHADOWS), (Action.OWN, CALLS)),
}
_ROUTE_FIX: Final = "write OWNER/FAMILY/STREAM; * stands for one part, and a final > for the rest"


def capabilities_of(verb: Verb, target: str) -> tuple[Capability, ...]:
    """Return the capabilities of a permission. The first is the verb's primary capability.

    :param target: the target, with `{self}` already substituted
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
    if verb == "serves" and target.rpartition("/")[2] not in ("*", ">"):
        # The state of a device. With a wildcard, this would include routes that belong to no device.
        permissions.append(Capability(_OWNING, route_pattern(target, EVENTS)))
    owner, _, rest = target.partition("/")
    if verb in ("publishes", "reads") and rest == ">" and owner not in (*RESERVED_NAMES, "*"):
        permissions.append(Capability(permissions[0].actions, f"state.internal.{owner}{_APP_KEYS}"))
    return tuple(permissions)


def route_pattern(route: str, start: str = EVENTS) -> str:
    """Convert a route as users write it to a pattern.

    The pattern covers all variants of the route. The route may end with `@SITE` or `@*`.

    :raises WiringError: if the text is not a valid route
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


def route_patterns(target: str) -> list[str]:
    """Return the patterns of the events, write requests and setpoint states of a route of this site.

    :raises WiringError: if the text is not a valid route
    """
    if "." in target and "/" not in target:
        return [full_pattern(target)]
    return [route_pattern(target, start) for start in (EVENTS, REQUESTS, SHADOWS)]


def _check_part(part: str, route: str) -> None:
    try:
        unescape_token(part)
    except WiringError:
        fix = _ROUTE_FIX
        if part and not set(part) & set("*>{}") and len(part.encode(errors="replace")) <= 16:
            fix = f"write it as {escape_token(part)}"
        raise WiringError(f"{part!r} cannot be a part of the route {route!r}", fix=fix, item=route) from None


def full_pattern(text: str) -> str:
    """Validate a full address or address prefix, which includes the plane and the layer."""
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
    """Return a pattern or address in the short form that users write, if it has one."""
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
    """Return advice that names the line of the rules that would allow a node an action.

    :param pattern: an address or a pattern; empty if any route would do
    :param election: the name of the election, for LEAD
    """
    line = _line_for(action, pattern, election)
    return f"to allow it, add `{line}` to a role of {node} in rules.toml, and run `meshfold rules apply`"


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
    if action is Action.DECLARE:
        return f'declares = ["{route}"]'
    if action is Action.WRITE_REQUEST:
        return f'calls = ["{route}"]'
    if action is Action.REPLAY_READ:
        return "reads_since = YYYY-MM-DD"
    return f'reads = ["{route}"]' if action & READING else "admin = true"
