"""The engine specification of an actor's operator and its input queue.

Specifications are cached, so actors with the same shape share the cost of building one.
"""

import functools
import hashlib
import json
from typing import TYPE_CHECKING, Any, NamedTuple

from meshfold_actors.ports import ByKey
from meshfold_core.operators.engine_spec import spec_text

if TYPE_CHECKING:
    from collections.abc import Mapping

    from meshfold_actors.design.member import Member
    from meshfold_actors.runtime.step import ActorStep
    from meshfold_core.model.route import Route

__all__ = ("describe_inbox",)


class _Shape(NamedTuple):
    """All that a description depends on, except its name. Ports are (name, schema id), and `key` is JSON."""

    inputs: tuple[tuple[str, bytes], ...]
    outputs: tuple[tuple[str, bytes], ...]
    capacity: tuple[int, ...]
    wait: str
    key: str | None
    taints: tuple[str, ...]
    direct: bool
    stored: bool
    parallel: bool
    remembers: bool
    function: str


def describe_inbox(name: str, member: Member, routes: Mapping[str, Route[Any]], step: ActorStep) -> str:
    """Return the description as JSON. It refers to the routes in the order of `member.ports`."""
    wait = member.actor.wait
    key = None
    known = [(own, routes[own].schema.id) for own in member.ports]
    count = len(member.inputs)
    if isinstance(wait, ByKey):
        rule = "by_key"
        key = spec_text(name, {"form": wait.key.form})
    else:
        rule = wait if count > 1 else "any"
    shape = _Shape(
        tuple(known[:count]),
        tuple(known[count:]),
        tuple(port.capacity for port in member.inputs.values()),
        "by_cause" if member.actor.wiring.by_cause else rule,
        key,
        tuple(member.actor.taints),
        not step.queued,
        step.stored,
        step.concurrent,
        step.memory.state is not None or bool(step.memory.pools),
        step.__qualname__,
    )
    # Stores compare this digest, so its form must not change.
    waits = [rule, [wait.key.form] * count if isinstance(wait, ByKey) else None] if count > 1 else []
    digest = hashlib.sha256(repr([*waits, *shape.inputs]).encode()).hexdigest()[:16]
    return f'{{"name":{json.dumps(name)},{_fields(shape, digest)}}}'


@functools.lru_cache(maxsize=256)
def _fields(shape: _Shape, digest: str) -> str:
    """Return the other fields of the description, without the braces around them."""
    count = len(shape.inputs)
    tick: dict[str, Any] = {"wait": shape.wait, "capacity": shape.capacity}
    if shape.key is not None:
        tick["by"] = [json.loads(shape.key)["form"]] * count
    config = {
        "tick": tick if count else None,
        "inputs": digest,
        "outputs": [f"{own} {schema.hex()}" for own, schema in shape.outputs],
        **{
            name: getattr(shape, name) or None
            for name in ("taints", "direct", "stored", "parallel", "remembers")
        },
    }
    spec = {
        "label": "actor",
        "stages": [
            {"kind": "inbox", "with": {name: given for name, given in config.items() if given is not None}},
            {"kind": "foreign", "function": 0, "with": {"functions": [f"tick {shape.function}"]}},
        ],
        "inputs": [{"route": at, "stage": 0, "port": at, "replay": False} for at in range(count)],
        "sides": [{"stage": 0, "side": str(at), "route": count + at} for at in range(len(shape.outputs))],
    }
    return spec_text(shape.function, spec)[1:-1]
