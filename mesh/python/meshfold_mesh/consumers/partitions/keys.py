"""Computes the key of an event, and the partition of that key. This module uses no network and has no state.

If `key_by` is None, `keyless.py` says whether the device or the key decides, and what happens to events with
neither. If `key_by` yields no key, the partition of the event is unknown.

If no input has a `key_by`, and one is a fleet whose only placeholder is the owner, the hash slots of the
devices decide. The broker then **filters** each input whose owner is a placeholder: a partition gets only
its own.
"""

import asyncio
import json
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final, NamedTuple, TypeAlias

from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.errors import WiringError
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_core.operators.expressions import Expr
from meshfold_mesh.base.partition_key import Key
from meshfold_mesh.consumers.fair_scheduler import STEP_S
from meshfold_mesh.consumers.options import ConsumerOptions
from meshfold_mesh.consumers.partitions.keyless import DEVICE_FIRST, Keyless, KeyParts, key_parts
from meshfold_mesh.protocol.partition import Partition
from meshfold_native import correction_indices, expression_keys, hash_slot, plain_scalar, split_by_key

__all__ = ("SIDE_INPUT", "KeyedEvents", "PartitionBy", "Partitioner", "is_function")

#: How events are assigned to partitions: for the only input, or for each input that is partitioned.
PartitionBy: TypeAlias = Key | Mapping[Route[Any], Key]

#: A **rule** is a `Key` as a string: one of these constants, `_FUNCTION` with `key_version`, or an expression
#: as JSON.
SIDE_INPUT: Final = "side input"
_EVENT_KEY: Final = "event key"
_HASH_SLOT: Final = "hash slot"
_WITHOUT_BY: Final = (_EVENT_KEY, _HASH_SLOT)
_FUNCTION: Final = "function "
#: Number of function calls between two checks of the clock.
CALLS_MAX: Final = 256
_NO_KEY: Final = "`key_by` gives no key for it"
_FOR_ALL_KEYS: Final = (
    "it applies to all keys or all devices, but its route is partitioned;"
    " give it a key and a device, partition all inputs by the one that it has (mf.key or mf.device),"
    " or leave the route out of key_by="
)


def is_function(rule: str) -> bool:
    """Return whether a rule stands for a function, which only its own version of the program can evaluate."""
    return rule.startswith(_FUNCTION)


class KeyedEvents(NamedTuple):
    """Events of one route, with all that is needed to split them."""

    events: list[Event[Any]]
    rule: str
    #: the results of a function, and its errors by the number of the event
    keys: list[str | None] | None = None
    errors: Mapping[int, str] = {}
    keyless: Keyless = "first"
    parts: KeyParts = DEVICE_FIRST
    #: whether all partitions get a correction, because the value that it replaces may have another key
    shares_corrections: bool = False

    def split(self, partitions: int) -> tuple[list[list[Event[Any]]], list[Event[Any]]]:
        """Return the events of each partition, and those whose partition is not known."""
        form = None if self.rule in _WITHOUT_BY or self.keys is not None else self.rule
        kind = self.events[0].route.schema.kind
        *shares, keyless = split_by_key(
            self.events, partitions, kind, form, self.keys, self.parts, self.rule == _HASH_SLOT
        )
        if self.shares_corrections and (indices := correction_indices(self.events)):
            shares = [[event for event in share if not event.is_correction] for share in shares]
            others = (event for event in keyless if not event.is_correction)
            keyless = sorted([*others, *(self.events[at] for at in indices)], key=attrgetter("seq"))
        if keyless and self.rule in _WITHOUT_BY and self.keyless != "reject":
            for number in range(partitions if self.keyless == "broadcast" else 1):
                shares[number] = sorted([*shares[number], *keyless], key=attrgetter("seq"))
            return shares, []
        return shares, keyless

    def keys_of(self, events: list[Event[Any]]) -> dict[int, str | None]:
        """Return the keys that `key_by` yields for those of the given events that it contains, by sequence
        number.
        """
        first = self.events[0].seq
        own = [event for event in events if first <= event.seq <= self.events[-1].seq]
        if self.keys is not None:
            return {event.seq: self.keys[event.seq - first] for event in own}
        if self.rule in _WITHOUT_BY:
            return {}
        keys = expression_keys(own, self.events[0].route.schema.kind, self.rule)
        return {event.seq: key for event, key in zip(own, keys, strict=True)}

    def why_keyless(self, event: Event[Any]) -> str:
        """Return the reason for the dead letter of an event whose partition is not known."""
        return self.errors.get(event.seq, _FOR_ALL_KEYS if self.rule in _WITHOUT_BY else _NO_KEY)


class Partitioner:
    """The partitions of a consumer, as this version of the program declares them.

    :param keys: the keys of the partitioned inputs. Every partition receives all events of the others, the
        **side inputs**
    :param timed_inputs: the inputs that a stage on event time reads
    :param reads_progress: whether all partitions need the progress of all origins
    :param keyless: by input, which partitions get its events without a key. The default is the first
    :raises WiringError: for a key of a route that is not an input, or an async function
    """

    def __init__(
        self,
        options: ConsumerOptions,
        inputs: Sequence[Route[Any]],
        keys: Mapping[Route[Any], Key],
        timed_inputs: Sequence[Route[Any]] = (),
        keyless: Mapping[Route[Any], Keyless] | None = None,
        *,
        reads_progress: bool = False,
    ) -> None:
        require_plain("key_by=", *keys.values())
        if not keys or not keys.keys() <= set(inputs):
            reads = ", ".join(route.text for route in inputs)
            raise WiringError(
                f"{options.name} must be partitioned by a route that it reads: {reads}", item="key_by"
            )
        self.options = options
        self.partitions = options.partitions or 1
        self.inputs = tuple(inputs)
        self.routes = RouteFinder(inputs)
        self.reads_progress = reads_progress
        self.timed_inputs = frozenset(route for route in timed_inputs if route in keys)
        self._keys = {route.address: key for route, key in keys.items()}
        self._keyless: dict[str, Keyless] = {
            route.address: policy for route, policy in (keyless or {}).items()
        }
        #: see `TaskSpec.ordered_inputs`
        self.ordered_inputs = [route for route, policy in (keyless or {}).items() if policy != "first"]
        policies: dict[Route[Any], Keyless] = {
            route: self._keyless_of(route) for route, key in keys.items() if key is None
        }
        self._parts = {route.address: parts for route, parts in key_parts(policies).items()}
        #: by the address of each input
        self.rules = {
            route.address: _rule_of(keys[route], options) if route in keys else SIDE_INPUT for route in inputs
        }
        #: the inputs that the broker filters
        self.filtered: frozenset[Route[Any]] = frozenset()
        fleets = [
            route for route in keys if route.addr.site is None and route.addr.owner in route.addr.placeholders
        ]
        if len(policies) == len(keys) and any(len(route.addr.placeholders) == 1 for route in fleets):
            self.filtered = frozenset(fleets)
            self.rules |= {route.address: _HASH_SLOT for route in keys}

    def filters(self, number: int) -> dict[str, Partition]:
        """Return `ReaderOffset.partitions` for a partition."""
        partition = Partition(number, self.partitions)
        return {route.address: partition for route in self.inputs if route in self.filtered}

    def is_shared(self, route: Route[Any]) -> bool:
        """Return whether all partitions read the entries of an input, or of a match of one."""
        return self.routes.given(route) not in self.filtered

    def rule(self, route: Route[Any]) -> str:
        """Return the rule of an input, or of a match of one."""
        return self.rules[self.routes.given(route).address]

    def is_broadcast(self, event: Event[Any]) -> bool:
        """Return whether every partition gets this event of an input."""
        rule = self.rule(event.route)
        is_keyless = rule in _WITHOUT_BY and all(
            getattr(event, part) is None for part in self._parts_of(event.route)
        )
        return rule == SIDE_INPUT or (is_keyless and self._keyless_of(event.route) == "broadcast")

    def _keyless_of(self, route: Route[Any]) -> Keyless:
        return self._keyless.get(self.routes.given(route).address, "first")

    def _parts_of(self, route: Route[Any]) -> KeyParts:
        return self._parts.get(self.routes.given(route).address, DEVICE_FIRST)

    def _function(self, route: Route[Any]) -> Callable[[Any], object] | None:
        key = self._keys.get(self.routes.given(route).address)
        return None if isinstance(key, Expr) else key

    def with_keys(self, events: list[Event[Any]], keys: list[str | None]) -> KeyedEvents:
        """Return events with the keys that a function has given earlier.

        They are ignored if the input has no function.
        """
        route = events[0].route
        rule = self.rule(route)
        return KeyedEvents(
            events,
            rule,
            keys if is_function(rule) else None,
            keyless=self._keyless_of(route),
            parts=self._parts_of(route),
            shares_corrections=self.reads_progress and rule not in _WITHOUT_BY,
        )

    async def keyed(self, events: list[Event[Any]]) -> KeyedEvents:
        """Return events of a partitioned input with their keys.

        A slow function continues in a thread, so that the node keeps its leases.
        """
        route = events[0].route
        if (function := self._function(route)) is None:
            return self.with_keys(events, [])
        now = asyncio.get_running_loop().time
        end = now() + STEP_S
        errors: dict[int, str] = {}
        keys: list[str | None] = []
        while len(keys) < len(events) and now() < end:
            keys += _call(function, events[len(keys) : len(keys) + min(len(keys) + 1, CALLS_MAX)], errors)
        if len(keys) < len(events):
            keys += await asyncio.to_thread(_call, function, events[len(keys) :], errors)
        elif now() >= end:
            await asyncio.sleep(0)
        return self.with_keys(events, keys)._replace(errors=errors)

    async def events_of(self, number: int, events: Sequence[Event[Any]]) -> list[Event[Any]]:
        """Return those of an input's events that a partition gets."""
        by_route = defaultdict[Route[Any], list[Event[Any]]](list)
        for event in events:
            by_route[event.route].append(event)
        own: list[Event[Any]] = []
        for route, alike in by_route.items():
            if self.rule(route) == SIDE_INPUT:
                own += alike
            elif self.is_shared(route):
                own += (
                    (await self.keyed(alike))
                    ._replace(shares_corrections=False)
                    .split(self.partitions)[0][number]
                )
            elif hash_slot(route.addr.owner) % self.partitions == number:
                own += alike
        return own

    def partition_of(self, event: Event[Any]) -> int | str | None:
        """Return the partition of an event, or the reason why it is unknown.

        Return None if the event is not from an input, or every partition gets it.
        """
        if self.routes.get(event.route.address) is None or self.is_broadcast(event):
            return None
        if not self.is_shared(event.route):
            return hash_slot(event.route.addr.owner) % self.partitions
        errors: dict[int, str] = {}
        function = self._function(event.route)
        keys = [] if function is None else _call(function, [event], errors)
        keyed = self.with_keys([event], keys)._replace(errors=errors)
        shares, _ = keyed.split(self.partitions)
        return next((number for number, share in enumerate(shares) if share), keyed.why_keyless(event))


def _call(
    function: Callable[[Any], object], events: list[Event[Any]], errors: dict[int, str]
) -> list[str | None]:
    """Return each key as the string that an expression with the same value would yield."""
    keys: list[str | None] = []
    for event in events:
        try:
            key = function(event.value)
        except Exception as error:  # noqa: BLE001 - the event becomes a dead letter
            errors[event.seq] = f"`key_by` has raised {type(error).__name__}: {error}"
            key = None
        if not isinstance(key, int | str):
            key = plain_scalar(key)
        if isinstance(key, str):
            keys.append(key if key.isascii() else key.encode(errors="replace").decode())
        elif type(key) is int:
            keys.append(str(key))
        else:
            keys.append(json.dumps(key) if isinstance(key, int) else None)
    return keys


def _rule_of(key: Key, options: ConsumerOptions) -> str:
    if key is None:
        return _EVENT_KEY
    if isinstance(key, Expr):
        return json.dumps(key.form)
    if not callable(key):
        raise WiringError(
            f"{options.name} cannot be partitioned by {key!r:.80}",
            fix='pass an expression such as mf.field("id"), or a function of the value',
            item="key_by",
        )
    return f"{_FUNCTION}{options.key_version}"
