#!/usr/bin/env bash
# Rehearse a release: tools/rehearse.sh [upgrade] [offline_upgrade] [hosts] [power] [restore] [kubernetes] [fleet] [platforms]
#
# Runs all parts by default. `platforms` consists of `arm` and `macos`. `fleet` consists of `fleet_simulated`, `fleet_processes` and `fleet_kubernetes`.
# All but `upgrade` need root on Debian, Go and micromamba.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# With CI set, a test that lacks a program fails instead of being skipped.
tests() { CI=true .venv/bin/python -m pytest "$@"; }

part_upgrade() { tests integration/test_rehearse_upgrade.py -m rehearsal; }
part_offline_upgrade() { tests integration/offline_upgrade -m rehearsal; }
part_hosts() { tests integration/test_handbook.py -m deploy; }
part_power() { tests integration/test_handbook.py -m rehearsal -k power_cuts; }
part_restore() { tests integration/test_handbook.py -m rehearsal -k restores; }
part_kubernetes() { tools/cluster_test.sh -m rehearsal -k test_release; }
part_arm() { tests integration/test_arm.py -m rehearsal; }

part_macos() {
    .venv/bin/mypy --platform darwin --cache-dir target/mypy-darwin
    .venv/bin/pyright --pythonplatform Darwin
}

# with_servers COMMAND...: run a command that needs PostgreSQL and Jaeger.
with_servers() {
    .ci/install-programs "$PWD/target/programs" >&2
    MESHFOLD_TEST_JAEGER=$(tools/build_jaeger.sh) CI=true PATH=$PATH:$PWD/target/programs "$@"
}

part_fleet_simulated() { tests integration/fleet/test_simulated.py -m rehearsal; }
part_fleet_processes() { with_servers tests integration/fleet/test_processes.py -s; }
part_fleet_kubernetes() { with_servers tools/cluster_test.sh -m rehearsal -k test_fleet -s; }

part_fleet() {
    part_fleet_simulated
    part_fleet_processes
    part_fleet_kubernetes
}

part_platforms() {
    part_arm
    part_macos
}

(($#)) || set -- upgrade offline_upgrade hosts power restore kubernetes fleet platforms
for part; do
    declare -F "part_$part" >/dev/null || { echo "rehearse: there is no part $part; \`make help\` lists them" >&2; exit 2; }
done
for part; do
    echo "rehearse: $part" >&2
    "part_$part"
done
echo "rehearse: passed $*" >&2
