"""The two servers that are not part of Meshfold."""

import os
import shutil
import tempfile
from pathlib import Path

from programs import Programs


def start_jaeger(programs: Programs) -> None:
    if endpoint := os.environ.get("OTEL_EXPORTER_OTLP_ENDPOINT"):
        print("traces: sent to", endpoint)
    elif shutil.which("jaeger"):
        programs.start("jaeger", "jaeger", "--config", "jaeger.yaml", port=4318)
        programs.environment["OTEL_EXPORTER_OTLP_ENDPOINT"] = "http://127.0.0.1:4318"
        print("traces: http://127.0.0.1:16686")
    else:
        print(
            "traces: none. Put `jaeger` from https://www.jaegertracing.io/download/ on the PATH,"
            " and start again"
        )


def start_database(programs: Programs) -> bool:
    """Return False if PostgreSQL is not installed."""
    # Debian does not put the programs of the server on the PATH.
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb is None:
        print("database: none. Install PostgreSQL, and start again")
        return False
    data = programs.enter_context(tempfile.TemporaryDirectory(prefix="plant-database-"))
    options: dict[str, object] = {"cwd": data}
    if os.geteuid() == 0:
        # PostgreSQL refuses to run as root.
        shutil.chown(data, "nobody")
        options["user"] = "nobody"
    programs.run(initdb, "--auth=trust", "--username=plant", "--no-sync", "--locale=C", data, **options)
    postgres = Path(initdb).resolve().with_name("postgres")
    programs.start(
        "database", postgres, "-D", data, "-h", "127.0.0.1", "-p", 5433, "-k", "", port=5433, **options
    )
    print("database: postgresql://plant@127.0.0.1:5433/postgres")
    return True
