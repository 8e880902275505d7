"""The files of the fleet example, and what the rehearsals change in them."""

from __future__ import annotations

import shutil
from pathlib import Path

EXAMPLE = Path(__file__).parents[2] / "examples" / "applications" / "fleet"
LINKED_CENTRE = """
import centre

async def app(node, stop):
    await centre.app(node, stop, (centre.rollups, centre.rollups.at_site("*")))
"""
LINKED_SINK = """
[routes.linked]
address = "{{station}}/flow/rollups@*"

[sinks.linked-rows]
use = "postgres"
of = "linked"
config = {{ url = "postgresql://plant@{database}/postgres", table = "rollups" }}
"""


def replace(file: Path, old: str, new: str) -> None:
    text = file.read_text()
    assert old in text, file
    file.write_text(text.replace(old, new))


def add_a_field(files: Path) -> None:
    """Make the edit of the guide's next revision."""
    replace(files / "gateway.toml", 'lowest = "float"', 'lowest = "float", highest = "float?"')
    replace(files / "gateway.toml", 'lowest = "min"', 'lowest = "min", highest = "max"')


def read_linked_sites(files: Path) -> None:
    """Let the readers of the roll-ups also read those of other sites."""
    replace(files / "rules.toml", '"*/flow/rollups"', '"*/flow/rollups", "*/flow/rollups@*"')


def add_the_island(files: Path, island_files: Path, relay_url: str, island_relay_url: str) -> None:
    """Create the files of the linked site, and let the centre read its roll-ups."""
    shutil.copytree(files, island_files)
    with (island_files / "rules.toml").open("a") as rules:
        rules.write(f'[links.water]\nrelay = "{island_relay_url}"\nsends = ["*/flow/rollups"]\n')
    read_linked_sites(files)
    with (files / "rules.toml").open("a") as rules:
        rules.write(f'[links.island]\nrelay = "{relay_url}"\noffline_max = "7d"\n')
    (files / "linked_centre.py").write_text(LINKED_CENTRE)


def write_recorder(files: Path, database: str) -> None:
    """Write a recorder without the page, and with a sink for the linked site."""
    sinks = (EXAMPLE / "recorder.toml").read_text().partition("[api]")[0].replace("127.0.0.1:5433", database)
    (files / "recorder.toml").write_text(sinks + LINKED_SINK.format(database=database))
