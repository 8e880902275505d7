"""Parses `rules.toml`. Every error names its line."""

import re
from dataclasses import replace
from datetime import UTC, date, datetime
from typing import Any, Final

from meshfold_core.errors import ConfigError
from meshfold_core.model.registry import Action
from meshfold_core.toml import NotToml, parse_toml
from meshfold_mesh.base.durations import parse_duration
from meshfold_mesh.base.sizes import parse_size
from meshfold_mesh.protocol.limits import LINK_LIMITS, ROLE_LIMITS
from meshfold_mesh.rules.budget_parser import parse_budgets
from meshfold_mesh.rules.checks import CHECKED_VERBS, check_can, check_cannot, may_be_one_node
from meshfold_mesh.rules.document import Document, choices
from meshfold_mesh.rules.gateways import check_assignments, parse_paths, parse_variables
from meshfold_mesh.rules.lines import Place
from meshfold_mesh.rules.link_parser import parse_link
from meshfold_mesh.rules.reserved_names import reject_reserved_name
from meshfold_mesh.rules.roles import MeshRules, Permission, Role
from meshfold_mesh.rules.secrecy import parse_secrecy
from meshfold_mesh.rules.shreddable import parse_shreddable
from meshfold_mesh.rules.streams import parse_streams
from meshfold_mesh.rules.verbs import VERBS
from meshfold_security.policy_record import RaisedBudget

__all__ = ("RULES_BYTES_MAX", "is_blank", "parse_rules")


RULES_BYTES_MAX: Final = 64 * 1024
#: The maximum bytes of subjects that a node's roles may add to its login. A NATS server rejects a much longer
#: login.
LOGIN_BYTES_MAX: Final = 28 * 1024
#: The maximum raised budgets, counted for each name of a node or site. Every policy record contains them.
BUDGETS_MAX: Final = 256
DORMANT_S_MAX: Final = 100 * 366 * 86_400.0
_ROLE_KEYS: Final = (
    *VERBS,
    "admin",
    "reads_since",
    "until",
    "store",
    "dormant_after",
    "offline_max",
    "reporting_rate",
    "gateway",
    "budgets",
)


def parse_rules(text: str, source: str = "rules.toml") -> MeshRules:
    """Parse and validate a rules file.

    :param source: the file's name, for error messages
    :raises ConfigError: if the text is invalid, or one of its checks fails. The message begins with
        `SOURCE:LINE`
    """
    if len(text.encode(errors="replace")) > RULES_BYTES_MAX:
        raise ConfigError(
            f"{source} has more than {RULES_BYTES_MAX} bytes",
            fix="use * to match many nodes with one name",
            item=source,
        )
    try:
        document = parse_toml(text)
    except NotToml as error:
        raise ConfigError(f"{source}:{error.line}: this is not TOML: {error}", item=source) from None
    return _Parser(text, source).rules(document)


def is_blank(text: str) -> bool:
    """Return whether valid rules have nothing but comments and white space."""
    return not parse_toml(text)


class _Parser(Document):
    def rules(self, document: dict[str, Any]) -> MeshRules:
        self.table(
            (),
            document,
            ("closed", "roles", "nodes", "variables", "links", "secrecy", "shreddable", "streams", "checks"),
        )
        if not self.typed(("closed",), document.get("closed", True), bool):
            raise self.error(("closed",), "rules cannot open a mesh", "remove this line")
        tables = self.table(("roles",), document.get("roles", {}))
        nodes = self.table(("nodes",), document.get("nodes", {}), tables)
        roles = (self._role(name, table, nodes.get(name, [])) for name, table in tables.items())
        links = self.table(("links",), document.get("links", {}))
        rules = MeshRules(
            self._text,
            tuple(roles),
            links=tuple(parse_link(self, *link) for link in links.items()),
            closed="closed" in document,
            secrecy=parse_secrecy(self, document.get("secrecy", {})),
            shreddable=parse_shreddable(self, document.get("shreddable", {})),
            streams=parse_streams(self, document.get("streams", {})),
            variables=parse_variables(self, document.get("variables", {})),
        )
        self._check_sizes(rules)
        check_assignments(self, rules.roles)
        notes = [f"no node has the role {role.name}" for role in rules.roles if not role.nodes]
        with_files = [name for role in rules.roles if role.gateway for name in role.nodes]
        notes += [
            f"{node} has variables, but no role with a gateway file"
            for node in rules.variables
            if not any(may_be_one_node(node, name) for name in with_files)
        ]
        for place, check in self.items(("checks",), document.get("checks", [])):
            notes += self._check(rules, place, check)
        return replace(rules, notes=tuple(dict.fromkeys(notes)), budgets=self._budgets(rules, links))

    def _budgets(self, rules: MeshRules, links: dict[str, Any]) -> tuple[RaisedBudget, ...]:
        raised: set[RaisedBudget] = set()
        for role in rules.roles:
            expiry = () if role.until_ms is None else (role.until_ms,)
            raised.update(
                RaisedBudget(node, *budget, *expiry) for node in role.nodes for budget in role.budgets
            )
        for link in rules.links:
            budgets = parse_budgets(self, ("links", link.name), links[link.name], LINK_LIMITS)
            raised.update(RaisedBudget(f"@{site}", *budget) for site in link.sites for budget in budgets)
        if len(raised) > BUDGETS_MAX:
            raise self.error(
                ("nodes",),
                f"the rules raise {len(raised)} budgets of nodes and sites, and the maximum is {BUDGETS_MAX}",
                "use * to match many nodes with one name",
            )
        return tuple(sorted(raised))

    def _role(self, name: str, value: object, nodes: object) -> Role:
        place = ("roles", name)
        if not re.fullmatch(r"[A-Za-z0-9_-]{1,48}", name):
            raise self.error(place, f"{name!r} cannot be the name of a role", "use letters, digits, - and _")
        table = self.table(place, value, _ROLE_KEYS)
        permissions = [
            self._permission(at, Permission(verb, self.typed(at, target, str)))
            for verb in VERBS
            for at, target in self.items((*place, verb), table.get(verb, []))
        ]
        if "reads_since" in table and not table.get("reads"):
            raise self.error(
                (*place, "reads_since"),
                "reads_since applies to the routes of `reads`, but this role has none",
            )
        if table.get("reporting_rate", "fast") != "fast":
            fix = "without the key, a node uses the low rate whenever it can"
            raise self.error((*place, "reporting_rate"), 'reporting_rate can only be "fast"', fix)
        if "gateway" in table and "until" in table:
            fix = "assign the file with another role"
            raise self.error((*place, "until"), "a role with a gateway file cannot expire", fix)
        return Role(
            name,
            tuple(permissions),
            tuple(self._node(at, node) for at, node in self.items(("nodes", name), nodes)),
            admin=self.typed((*place, "admin"), table.get("admin", False), bool),
            reads_since_ms=self._time_ms((*place, "reads_since"), table.get("reads_since")),
            until_ms=self._time_ms((*place, "until"), table.get("until")),
            store_bytes=self._size_bytes((*place, "store"), table.get("store")),
            dormant_after_ms=self._duration_ms((*place, "dormant_after"), table.get("dormant_after")),
            offline_max_ms=self._duration_ms((*place, "offline_max"), table.get("offline_max")),
            has_fast_rate="reporting_rate" in table,
            gateway=parse_paths(self, (*place, "gateway"), table.get("gateway", [])),
            budgets=parse_budgets(self, place, table, ROLE_LIMITS),
        )

    def _permission(self, place: Place, permission: Permission) -> Permission:
        with self.at(place):
            permission.capabilities("self")
        if permission.verb in ("runs", "consumes", "leads") and "{self}" in permission.target:
            raise self.error(place, "{self} can only be a part of a route", "write the name")
        return permission

    def _node(self, place: Place, value: object) -> str:
        name = self.typed(place, value, str)
        if not re.fullmatch(r"[a-z0-9*-]{1,48}", name):
            raise self.error(
                place, f"{name!r} cannot be a node's name", "use a-z, 0-9 and -, and * for any of them"
            )
        with self.at(place):
            reject_reserved_name(name)
        return name

    def _time_ms(self, place: Place, value: object) -> int | None:
        """Convert a date or time to Unix milliseconds. A date means midnight, and the default zone is UTC."""
        if value is None:
            return None
        day = self.typed(place, value, date)
        moment = day if isinstance(day, datetime) else datetime(day.year, day.month, day.day, tzinfo=UTC)
        return max(0, int(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1000))

    def _size_bytes(self, place: Place, value: object) -> int | None:
        if value is None:
            return None
        text = self.typed(place, value, str)
        with self.at(place):
            return parse_size(text)

    def _duration_ms(self, place: Place, value: object) -> int | None:
        if value is None:
            return None
        text = self.typed(place, value, str)
        with self.at(place):
            return int(parse_duration(text, str(place[-1]), most_s=DORMANT_S_MAX) * 1000)

    def _check_sizes(self, rules: MeshRules) -> None:
        """Reject any combination of roles that one node could have and that would not fit in its login."""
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
                # Nodes that are listed by their exact name are checked under that name.
                if "*" in name:
                    globs = {
                        other.name for other in rules.roles if any("*" in given for given in other.nodes)
                    }
                    roles = [other for other in roles if other in globs]
                if sum(sizes[other] for other in roles) > LOGIN_BYTES_MAX:
                    raise self.error(
                        ("nodes", role.name, index),
                        f"{name} would have more permissions than fit into a login, from {', '.join(roles)}",
                        "name several routes at once, with * or >",
                    )

    def _check(self, rules: MeshRules, place: Place, value: object) -> list[str]:
        """Run one check, and return its notes."""
        table = self.table(place, value, ("role", "can", "cannot"))
        if "role" not in table or len(table) == 1:
            raise self.error(place, "a check needs `role`, and `can` or `cannot`")
        roles = {role.name: role for role in rules.roles}
        name = self.typed((*place, "role"), table["role"], str)
        if name not in roles:
            raise self.error((*place, "role"), f"there is no role {name!r}", choices(name, roles))
        notes: list[str] = []
        for kind, check in (("can", check_can), ("cannot", check_cannot)):
            for verb, target in self.table((*place, kind), table.get(kind, {}), CHECKED_VERBS).items():
                at = (*place, kind, verb)
                permission = self._permission(
                    at, Permission(CHECKED_VERBS[verb], self.typed(at, target, str))
                )
                for finding in check(rules, roles[name], permission):
                    claim = f"{name} {kind} {verb} {target}"
                    if finding.fails:
                        raise self.error(at, f"the check that {claim} fails: {finding.text}")
                    of_whom = " of any node" if kind == "cannot" else ""
                    notes.append(f"{claim}{of_whom}, but {finding.text}")
        return notes


def _login_bytes(role: Role) -> int:
    """Return an upper bound for the bytes that a role adds to a login.

    An owner needs ten subjects per pattern and other nodes need three. Each contains the mesh's id.
    """
    return sum(
        (10 if capability.actions & Action.OWN else 3) * (len(capability.pattern) + 48)
        for capability in set(role.capabilities("x" * 48))
        if not capability.caveats
    )
