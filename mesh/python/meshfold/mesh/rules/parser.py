"""Reads `rules.toml`. Every error names its line."""

from __future__ import annotations

import contextlib
import difflib
import re
import tomllib
from collections.abc import Collection, Generator
from dataclasses import replace
from datetime import UTC, date, datetime
from typing import Any, Final, TypeVar, cast

from meshfold.core.errors import ConfigError, WiringError
from meshfold.core.model.registry import Action
from meshfold.mesh.base.durations import parse_duration
from meshfold.mesh.base.sizes import parse_size
from meshfold.mesh.rules.checks import CHECKED_VERBS, check_can, check_cannot, may_be_one_node
from meshfold.mesh.rules.lines import Place, line_of
from meshfold.mesh.rules.reserved_names import refuse_reserved_name
from meshfold.mesh.rules.roles import MeshRules, Right, Role
from meshfold.mesh.rules.verbs import VERBS

__all__ = ("RULES_BYTES_MAX", "parse_rules")

T = TypeVar("T")

RULES_BYTES_MAX: Final = 64 * 1024
#: The subjects in the login of one node may take so many bytes for its roles. A NATS server refuses a much longer login.
LOGIN_BYTES_MAX: Final = 28 * 1024
DORMANT_S_MAX: Final = 100 * 366 * 86_400.0
_ROLE_KEYS: Final = (*VERBS, "admin", "reads_since", "until", "store", "dormant_after")
_KINDS: Final[dict[type, str]] = {
    dict: "a table",
    list: 'a list, such as ["a", "b"]',
    str: "a text in quotes",
    bool: "true or false",
    date: "a date without quotes, such as 2027-03-01",
}


def parse_rules(text: str, source: str = "rules.toml") -> MeshRules:
    """Return the rules of a text.

    :param source: the name of the file, for errors
    :raises ConfigError: if the text is not valid, or one of its checks fails. The message begins with `SOURCE:LINE`
    """
    if len(text.encode(errors="replace")) > RULES_BYTES_MAX:
        raise ConfigError(
            f"{source} has more than {RULES_BYTES_MAX} bytes", fix="name many nodes with *", item=source
        )
    try:
        document = tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        located = re.search(r"at line (\d+)", str(error))
        line = located[1] if located else text.rstrip().count("\n") + 1
        raise ConfigError(f"{source}:{line}: this is not TOML: {error}", item=source) from None
    return _Parser(text, source).rules(document)


class _Parser:
    def __init__(self, text: str, source: str) -> None:
        self._text = text
        self._source = source

    def _error(self, place: Place, what: str, fix: str = "") -> ConfigError:
        return ConfigError(f"{self._source}:{line_of(self._text, place)}: {what}", fix=fix, item=self._source)

    @contextlib.contextmanager
    def _at(self, place: Place) -> Generator[None]:
        """Add the line to the errors of a block."""
        try:
            yield
        except (ConfigError, WiringError) as error:
            raise self._error(place, error.what, error.fix) from None

    def _typed(self, place: Place, value: object, kind: type[T]) -> T:
        if not isinstance(value, kind):
            name = next(step for step in reversed(place) if isinstance(step, str))
            subject = name if isinstance(place[-1], str) else f"each item of {name}"
            raise self._error(place, f"{subject} has to be {_KINDS[kind]}")
        return value

    def _table(self, place: Place, value: object, keys: Collection[str] | None = None) -> dict[str, Any]:
        table = cast("dict[str, Any]", self._typed(place, value, dict))
        for key in table:
            if keys is not None and key not in keys:
                raise self._error((*place, key), f"{key!r} is not known here", _choices(key, keys))
        return table

    def _items(self, place: Place, value: object) -> list[tuple[Place, object]]:
        items = cast("list[object]", self._typed(place, value, list))
        return [((*place, index), item) for index, item in enumerate(items)]

    def rules(self, document: dict[str, Any]) -> MeshRules:
        self._table((), document, ("roles", "nodes", "checks"))
        tables = self._table(("roles",), document.get("roles", {}))
        nodes = self._table(("nodes",), document.get("nodes", {}), tables)
        roles = (self._role(name, table, nodes.get(name, [])) for name, table in tables.items())
        rules = MeshRules(self._text, tuple(roles))
        self._check_sizes(rules)
        notes = [f"no node has the role {role.name}" for role in rules.roles if not role.nodes]
        for place, check in self._items(("checks",), document.get("checks", [])):
            notes += self._check(rules, place, check)
        return replace(rules, notes=tuple(dict.fromkeys(notes)))

    def _role(self, name: str, value: object, nodes: object) -> Role:
        place = ("roles", name)
        if not re.fullmatch(r"[A-Za-z0-9_-]{1,48}", name):
            raise self._error(place, f"{name!r} cannot be the name of a role", "use letters, digits, - and _")
        table = self._table(place, value, _ROLE_KEYS)
        rights = [
            self._right(at, Right(verb, self._typed(at, target, str)))
            for verb in VERBS
            for at, target in self._items((*place, verb), table.get(verb, []))
        ]
        if "reads_since" in table and not table.get("reads"):
            raise self._error(
                (*place, "reads_since"), "reads_since is about the routes of `reads`, and there are none"
            )
        return Role(
            name,
            tuple(rights),
            tuple(self._node(at, node) for at, node in self._items(("nodes", name), nodes)),
            admin=self._typed((*place, "admin"), table.get("admin", False), bool),
            reads_since_ms=self._time_ms((*place, "reads_since"), table.get("reads_since")),
            until_ms=self._time_ms((*place, "until"), table.get("until")),
            store_bytes=self._size_bytes((*place, "store"), table.get("store")),
            dormant_after_ms=self._duration_ms((*place, "dormant_after"), table.get("dormant_after")),
        )

    def _right(self, place: Place, right: Right) -> Right:
        with self._at(place):
            right.capabilities("self")
        if right.verb in ("runs", "consumes", "leads") and "{self}" in right.target:
            raise self._error(place, "{self} can only be a part of a route", "write the name")
        return right

    def _node(self, place: Place, value: object) -> str:
        name = self._typed(place, value, str)
        if not re.fullmatch(r"[a-z0-9*-]{1,48}", name):
            raise self._error(
                place, f"{name!r} cannot be a node's name", "use a-z, 0-9 and -, and * for any of them"
            )
        with self._at(place):
            refuse_reserved_name(name)
        return name

    def _time_ms(self, place: Place, value: object) -> int | None:
        """A date means its beginning. Without a time zone, it is in UTC."""
        if value is None:
            return None
        day = self._typed(place, value, date)
        moment = day if isinstance(day, datetime) else datetime(day.year, day.month, day.day, tzinfo=UTC)
        return max(0, int(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1000))

    def _size_bytes(self, place: Place, value: object) -> int | None:
        if value is None:
            return None
        text = self._typed(place, value, str)
        with self._at(place):
            return parse_size(text)

    def _duration_ms(self, place: Place, value: object) -> int | None:
        if value is None:
            return None
        text = self._typed(place, value, str)
        with self._at(place):
            return int(parse_duration(text, str(place[-1]), most_s=DORMANT_S_MAX) * 1000)

    def _check_sizes(self, rules: MeshRules) -> None:
        """Refuse roles that one node could have together, and whose subjects would not fit into its login."""
        sizes = {role.name: _login_bytes(role) for role in rules.roles}
        if sum(sizes.values()) <= LOGIN_BYTES_MAX:
            return
        for role in rules.roles:
            for index, name in enumerate(role.nodes):
                roles = [
                    other.name
                    for other in rules.roles
                    if any(may_be_one_node(name, given) for given in other.nodes)
                ]
                # Nodes with a name of their own are checked under that name.
                if "*" in name:
                    globs = {
                        other.name for other in rules.roles if any("*" in given for given in other.nodes)
                    }
                    roles = [other for other in roles if other in globs]
                if sum(sizes[other] for other in roles) > LOGIN_BYTES_MAX:
                    raise self._error(
                        ("nodes", role.name, index),
                        f"{name} would have more rights than fit into a login, from {', '.join(roles)}",
                        "name several routes at once, with * or >",
                    )

    def _check(self, rules: MeshRules, place: Place, value: object) -> list[str]:
        """Run one check, and return its notes."""
        table = self._table(place, value, ("role", "can", "cannot"))
        if "role" not in table or len(table) == 1:
            raise self._error(place, "a check needs `role`, and `can` or `cannot`")
        roles = {role.name: role for role in rules.roles}
        name = self._typed((*place, "role"), table["role"], str)
        if name not in roles:
            raise self._error((*place, "role"), f"there is no role {name!r}", _choices(name, roles))
        notes: list[str] = []
        for kind, check in (("can", check_can), ("cannot", check_cannot)):
            for verb, target in self._table((*place, kind), table.get(kind, {}), CHECKED_VERBS).items():
                at = (*place, kind, verb)
                right = self._right(at, Right(CHECKED_VERBS[verb], self._typed(at, target, str)))
                for finding in check(rules, roles[name], right):
                    claim = f"{name} {kind} {verb} {target}"
                    if finding.fails:
                        raise self._error(at, f"the check that {claim} fails: {finding.text}")
                    of_whom = " of any node" if kind == "cannot" else ""
                    notes.append(f"{claim}{of_whom}, but {finding.text}")
        return notes


def _choices(wrong: str, known: Collection[str]) -> str:
    close = difflib.get_close_matches(wrong, known, n=1)
    if close:
        return f"did you mean {close[0]}?"
    return f"use one of {', '.join(known)}" if known else "define it under [roles]"


def _login_bytes(role: Role) -> int:
    """An estimate from above. An owner has ten subjects for a pattern and others have three, each with the mesh's id."""
    return sum(
        (10 if capability.actions & Action.OWN else 3) * (len(capability.pattern) + 48)
        for capability in set(role.capabilities("x" * 48))
        if not capability.caveats
    )
