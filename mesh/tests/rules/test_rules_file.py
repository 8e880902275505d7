"""What a `rules.toml` allows, and how a wrong one is refused."""

import pytest

from meshfold.consensus import election_address
from meshfold.core import Action, Address
from meshfold.core.errors import ConfigError
from meshfold_core.model.route import route
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.rules import MeshRules, parse_rules
from meshfold_mesh.rules.verbs import advice
from meshfold_security import Authority, Issuer
from meshfold_security.capability import matches

PLANT = """
[roles.gateway]
publishes = ["{self}/kiln/*"]
store = "2GB"

[roles.controller]
reads = ["*/kiln/reading"]
publishes = ["line-7/>"]
runs = ["alarm"]

[roles.panel]
reads = ["line-7/>"]
calls = ["*/kiln/setpoint"]

[nodes]
gateway = ["gw-*"]
controller = ["ctl-1", "ctl-2"]
panel = ["panel"]

[[checks]]
role = "panel"
cannot = { read = "*/kiln/reading" }
"""
SETPOINT = "write.logical.gw-1.kiln.setpoint.request"
CHANGELOG = TaskName("alarm", "main").changelog.address


def allows(rules: MeshRules, node: str, action: Action, route: str, now_ms: int = 0) -> bool:
    return any(
        capability.actions & action and matches(capability.pattern, Address.parse(route))
        for granted in rules.grants_of(node, now_ms)
        for capability in granted.capabilities
    )


def one_role(*lines: str) -> MeshRules:
    return parse_rules("\n".join(("[roles.r]", *lines, "[nodes]", 'r = ["*"]')))


@pytest.mark.parametrize(
    ("node", "action", "route", "allowed"),
    [
        ("gw-1", Action.OWN, "gw-1/kiln/reading", True),
        ("gw-1", Action.OWN, "gw-2/kiln/reading", False),
        ("ctl-1", Action.PAYLOAD_OPEN, "gw-9/kiln/reading", True),
        ("ctl-1", Action.PAYLOAD_OPEN, "gw-9/kiln/recipe", False),
        ("ctl-3", Action.PAYLOAD_OPEN, "gw-9/kiln/reading", False),
        ("ctl-1", Action.OWN, CHANGELOG, True),
        ("ctl-1", Action.OWN, TaskName("billing", "main").changelog.address, False),
        ("panel", Action.WRITE_REQUEST, SETPOINT, True),
        ("panel", Action.OWN, SETPOINT, False),
    ],
)
def test_a_node_has_the_permissions_of_its_roles(
    node: str, action: Action, route: str, allowed: bool
) -> None:
    assert allows(parse_rules(PLANT), node, action, route) == allowed


def test_all_routes_are_not_the_state_of_consumers_and_all_nodes_are_not_the_ends_of_links() -> None:
    rules = one_role('reads = [">"]', 'publishes = ["*/*/*"]')
    assert allows(rules, "any", Action.PAYLOAD_OPEN, "a/b/c")
    assert not allows(rules, "any", Action.PAYLOAD_OPEN | Action.OWN, CHANGELOG)
    assert rules.grants_of("link-oslo", 0) == []


def test_a_role_ends_at_its_date_and_another_one_goes_on() -> None:
    rules = parse_rules(
        '[roles.guest]\nreads = ["a/>"]\nuntil = 1970-01-02\ndormant_after = "30d"\n'
        '[roles.all]\nreads = ["b/>"]\nstore = "1MB"\n[nodes]\nguest = ["n"]\nall = ["*"]'
    )
    day_ms = 86_400_000
    assert [granted.until_ms for granted in rules.grants_of("n", day_ms - 1)] == [day_ms, None]
    assert not allows(rules, "n", Action.META_READ, "a/b/c", day_ms)
    assert allows(rules, "n", Action.META_READ, "b/b/c", day_ms)
    assert (rules.dormant_after_ms("n"), rules.dormant_after_ms("m")) == (30 * day_ms, None)
    assert rules.store_bytes("n", 0) == 10**6


def test_many_permissions_are_divided_among_grants_that_can_be_signed_whatever_their_order() -> None:
    routes = [f'"{"o" * 40}/{"f" * 40}/s{number}"' for number in range(25)]
    granted = one_role(f"reads = [{', '.join(routes)}]", "reads_since = 2026-01-01").grants_of("n", 0)
    assert granted == one_role(f"reads = [{', '.join(routes[::-1])}]", "reads_since = 2026-01-01").grants_of(
        "n", 0
    )
    issuer = Issuer.generate(Authority.generate(bytes(16)), not_before_ms=0, not_after_ms=1)
    for permissions in granted:
        issuer.issue_grant(issuer.certificate.grant_pub, permissions.capabilities, not_after_ms=1)
    assert sum(len(permissions.capabilities) for permissions in granted) == 100


@pytest.mark.parametrize(
    ("text", "line", "says"),
    [
        ("[roles.a]\nreads = [\n", 2, "not TOML"),
        ("[roles.a]\n\nread = []", 3, "did you mean reads"),
        ('[roles.a]\nreads = "a/>"', 2, "reads must be a list"),
        ('[roles.a]\nreads = [\n  "a/>",\n  "a/b",\n  "c/>",\n]', 4, "'a/b' is not a route"),
        ('[roles.a]\nreads = ["gw-*/kiln/reading"]', 2, "stands for one part"),
        ('[roles.a]\nreads = ["a/oil_bar/c"]', 2, "write it as oil_5fbar"),
        ('[roles.a]\nreads = ["read.logical.a.>"]', 2, "write a/>"),
        ('[roles.a]\npublishes = ["state.internal.consumers.>"]', 2, "routes of the mesh itself"),
        ('[roles.a]\nreads = ["state.internal.>"]', 2, "routes of the mesh itself"),
        ('[roles.a]\nreads = ["state.*.consumers.>"]', 2, "is not a route"),
        ('[roles.a]\nruns = ["Alarm"]', 2, "not a valid name"),
        ('[roles.a]\nuntil = "2027-03-01"', 2, "a date without quotes"),
        ('[roles.a]\nstore = "much"', 2, "not a size"),
        ('[roles.a]\nreporting_rate = "low"', 2, "can only be"),
        ("[roles.a]\nreads_since = 2026-01-01", 2, "this role has none"),
        ('[roles.panel]\n[nodes]\npanels = ["p"]', 3, "did you mean panel"),
        ('[roles.a]\n[nodes]\na = ["consumers"]', 3, "cannot be named"),
        ('[roles.a]\n[[checks]]\nrole = "a"', 2, "a check needs"),
        ('[roles.a]\n[[checks]]\nrole = "a"\ncan = { lead = "x" }', 4, "a can lead x fails"),
        (
            f'[roles.a]\npublishes = {[f"o/f/s{n}" for n in range(50)]}\n[nodes]\na = ["n"]',
            4,
            "fit into a login",
        ),
    ],
)
def test_a_wrong_file_is_refused_with_its_line(text: str, line: int, says: str) -> None:
    with pytest.raises(ConfigError, match=f"plant.toml:{line}: .*{says}"):
        parse_rules(text, "plant.toml")


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('reads = ["line-7/>"]', 'reads = [">"]'),
        ('reads = ["line-7/>"]', 'reads = ["line-7/kiln/reading"]'),
        ('reads = ["line-7/>"]', 'reads = ["gw-1/>"]'),
        ('reads = ["line-7/>"]', 'reads = ["*/*/reading"]'),
        ('reads = ["line-7/>"]', "admin = true"),
        ('"ctl-2"', '"pan*"'),
    ],
)
def test_a_check_fails_for_any_part_of_what_it_forbids_from_any_role(old: str, new: str) -> None:
    with pytest.raises(ConfigError, match="rules.toml:22: the check that panel cannot read"):
        parse_rules(PLANT.replace(old, new))


def test_a_check_notes_what_only_a_route_of_no_node_would_allow() -> None:
    (note,) = parse_rules(PLANT + 'can = { call = "gw-1/kiln/setpoint" }').notes
    assert "line-7/kiln/reading" in note


@pytest.mark.parametrize(
    ("action", "address"),
    [
        (Action.META_READ, "read.logical.gw-1.kiln.oil_5fbar.meta"),
        (Action.PAYLOAD_OPEN, "write.shadow.gw-1.kiln.setpoint.reported"),
        (Action.PAYLOAD_OPEN, "read.raw.gw-1.kiln.volts.meta"),
        (Action.OWN, "read.logical.line-7.alarms.hot.event"),
        (Action.OWN, "state.internal.line-7.control.log.state"),
        (Action.DECLARE, "read.logical.line-7.alarms.hot.event"),
        (Action.OWN, SETPOINT),
        (Action.WRITE_REQUEST, SETPOINT),
        (Action.OWN, CHANGELOG),
        (Action.WRITE_REQUEST, CHANGELOG),
        (Action.LEAD, election_address("line/7").text),
        (Action.KEY_ADMIN, CHANGELOG),
    ],
)
def test_the_line_of_a_refusal_allows_what_was_refused(action: Action, address: str) -> None:
    line = advice("n", action, address, "line/7").split("`")[1]
    assert allows(one_role(line), "n", action, address)


@pytest.mark.parametrize("site", ["", "ship-7", "*"])
def test_the_line_for_a_route_with_placeholders_allows_all_that_match(site: str) -> None:
    fleet = route("{vehicle}/gps/{sensor}", float, retention="1d")
    one = route("van-3/gps/roof", float, retention="1d")
    if site:
        fleet = fleet.at_site(site)
        one = one.at_site("ship-7")
    line = advice("n", Action.PAYLOAD_OPEN, fleet.addr.pattern).split("`")[1]
    assert allows(one_role(line), "n", Action.PAYLOAD_OPEN, one.address)


def test_an_admin_fails_every_check_of_what_it_cannot_do() -> None:
    with pytest.raises(ConfigError, match="can give itself any permission"):
        parse_rules('[roles.r]\nadmin = true\n[[checks]]\nrole = "r"\ncannot = { publish = "a/>" }')


def test_a_check_that_holds_only_until_some_day_says_so() -> None:
    rules = parse_rules(
        '[roles.r]\nreads = ["a/>"]\nuntil = 2020-01-01\n[[checks]]\nrole = "r"\ncan = { read = "a/b/c" }'
    )
    assert "r can read a/b/c, but only until 2020-01-01" in rules.notes
