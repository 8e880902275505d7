"""The package needs none of the libraries of its connectors until one is used."""

import subprocess
import sys


def test_importing_the_package_loads_no_library_of_a_connector() -> None:
    program = "import sys, meshfold.connectors; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", program], check=True, text=True, capture_output=True)
    assert {"paho", "asyncpg", "pymodbus", "asyncua", "can", "pyarrow"}.isdisjoint(loaded.stdout.split())
