"""Creates the sites and links that a plan has for the copy of its last consumer."""

import json
from collections.abc import Mapping, Sequence
from itertools import pairwise

from meshfold.testing import SimulatedMesh
from meshfold_testing.mesh import LINK_NODE
from meshfold_testing.programs import BrokerProgram
from testing.tests.differential.link_plan import relay_name
from testing.tests.differential.plan import Link

#: Patterns of routes, each with the site that stores the originals.
Patterns = Sequence[tuple[str, SimulatedMesh]]


async def link_sites(
    sites: Sequence[SimulatedMesh], link: Link, rules: str, routes: Mapping[str, Patterns]
) -> None:
    """Link each site to the next, which forwards what it receives.

    :param rules: those of every site
    :param routes: what to send, by the value of `Link.priority` that prefers it
    """
    sent = [pattern for patterns in routes.values() for pattern in patterns]
    fingerprints = {
        origin.name: (await origin.command("link ls --json", check=False)).json["fingerprint"]
        for origin in dict.fromkeys(origin for _, origin in sent)
    }
    tables = dict.fromkeys(sites, "")
    for sender, receiver in pairwise(sites):
        url = _start_relay(sites[0], relay_name(receiver.name))
        settings = f'relay = "{url}"\noffline_max = "{link.offline_max_s}s"'
        origins = (f'{name} = "{text}"' for name, text in fingerprints.items() if name != sender.name)
        tables[sender] += f"""
            [links.{receiver.name}]
            {settings}
            sends = {_at(sender, sent)}
            priority = {_at(sender, routes.get(link.priority, ()))}
        """
        tables[receiver] += f"""
            [links.{sender.name}]
            {settings}
            origins = {{ {", ".join(origins)} }}
        """
    for site in sites:
        await site.apply(rules + tables[site])
    for sender, receiver in pairwise(sites):
        token = sender.root_key.with_name(f"{receiver.name}.token")
        await sender.command(f"link invite {receiver.name} --out {token}")
        await receiver.command(f"link join --token-file {token}")
    for site in sites:
        if LINK_NODE not in site._programs:
            await site.start(LINK_NODE)


def _start_relay(mesh: SimulatedMesh, name: str) -> str:
    """Return the URL of a new relay. `SimulatedMesh.link` has only one, whose outage would cut every link."""
    machine = mesh._add_machine(name)
    mesh._programs[name] = BrokerProgram(machine, mesh.timeline, None)
    mesh.launch(name)
    return BrokerProgram.url_of(machine)


def _at(site: SimulatedMesh, patterns: Patterns) -> str:
    """Return a TOML list with the names that routes have at a site."""
    return json.dumps([text if origin is site else f"{text}@{origin.name}" for text, origin in patterns])
