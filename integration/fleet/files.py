"""The files of the fleet example, and what the rehearsals change in them."""

import shutil
from pathlib import Path

EXAMPLE = Path(__file__).parents[2] / "examples" / "applications" / "fleet"
LINKED_CENTRE = """
import billing
import centre

async def app(node, stop):
    await centre.app(node, stop, (centre.rollups, centre.rollups.at_site("*")))
    billing.bill(node, centre.rollups, billing.tariffs)
    billing.add_up_all_sites(node)

async def island(node, stop):
    billing.bill(node, centre.rollups, billing.tariffs.at_site("water"))
"""
#: The modules that the centre's workers import.
APPS = ("centre.py", "billing.py", "linked_centre.py")
OFFICE = """
format = "meshfold-network/1"
name = "office"
routes.tariffs = { address = "office/flow/tariffs", schema = "int", retention = "forever" }

[sources.prices]
use = "file"
into = "tariffs"
config.folder = "tariffs"
config.pattern = "*.csv"
config.format = "csv"
config.fields = { value = "cents", time = "since", time_unit = "s" }
"""
SINK = """
[routes.{name}]
address = "{address}"
{schema}

[sinks.{name}-rows]
use = "postgres"
of = "{name}"
config = {{ url = "postgresql://plant@{database}/postgres", table = "{table}" }}
"""


def replace(file: Path, old: str, new: str) -> None:
    text = file.read_text()
    assert old in text, file
    file.write_text(text.replace(old, new))


def append(file: Path, text: str) -> None:
    with file.open("a") as opened:
        opened.write(text)


def add_a_field(files: Path) -> None:
    """Make the edit of the guide's next revision."""
    replace(files / "gateway.toml", 'lowest = "float"', 'lowest = "float", highest = "float?"')
    replace(files / "gateway.toml", 'lowest = "min"', 'lowest = "min", highest = "max"')


def read_linked_sites(files: Path) -> None:
    """Let the readers of the roll-ups also read those of other sites."""
    replace(files / "rules.toml", '"*/flow/rollups"', '"*/flow/rollups", "*/flow/rollups@*"')


def add_billing(files: Path, database: str) -> None:
    """Add the apps, the permissions and the sinks for the costs and the revenue."""
    shutil.copy(Path(__file__).with_name("billing.py"), files)
    (files / "linked_centre.py").write_text(LINKED_CENTRE)
    rules = files / "rules.toml"
    tariffs = '"office/flow/tariffs", "office/flow/tariffs@*"'
    replace(
        rules, '"alarms"]\nreads = [', f'"alarms", "costs", "revenue"]\nreads = [{tariffs}, "fleet/>@*", '
    )
    replace(rules, "recorder]\nreads = [", 'recorder]\nreads = ["fleet/>@*", ')
    replace(rules, "stations = [", f"stations = [{tariffs}, ")
    for name, address, table in (
        ("costs", "fleet/flow/costs", "costs"),
        ("linked-costs", "fleet/flow/costs@*", "costs"),
        ("revenue", "fleet/flow/revenue", "revenue"),
    ):
        sink = SINK.format(
            name=name, address=address, schema='schema = "float"', database=database, table=table
        )
        append(files / "recorder.toml", sink)


def set_retention(files: Path, seconds: float) -> None:
    """Shorten the retention of all routes that have a limit."""
    for name in ("gateway.toml", "centre.py", "billing.py"):
        replace(files / name, '"30d"', f'"{seconds:.0f}s"')


def add_the_island(files: Path, island_files: Path, relay_url: str, island_relay_url: str) -> None:
    """Create the files of the linked site, which gets the tariffs, and sends its roll-ups and costs."""
    shutil.copytree(files, island_files)
    append(
        island_files / "rules.toml",
        f'[links.water]\nrelay = "{island_relay_url}"\nsends = ["*/flow/rollups", "fleet/flow/costs"]\n',
    )
    read_linked_sites(files)
    append(
        files / "rules.toml",
        f'[links.island]\nrelay = "{relay_url}"\noffline_max = "7d"\nsends = ["office/flow/tariffs"]\n',
    )


def write_recorder(files: Path, database: str) -> None:
    """Write a recorder without the page, and with a sink for the linked site."""
    sinks = (EXAMPLE / "recorder.toml").read_text().partition("[api]")[0].replace("127.0.0.1:5433", database)
    address = "{station}/flow/rollups@*"
    linked = SINK.format(name="linked", address=address, schema="", database=database, table="rollups")
    (files / "recorder.toml").write_text(sinks + linked)
