#!/usr/bin/env bash
# Rehearse a release: tools/rehearse.sh [upgrade] [hosts] [power] [restore] [kubernetes] [platforms]
#
# Runs all parts by default. `platforms` consists of `arm` and `pythons`. All but `upgrade` need root on Debian, Go and micromamba.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# With CI set, a test that lacks a program fails instead of being skipped.
tests() { CI=true .venv/bin/python -m pytest "$@"; }

part_upgrade() { tests integration/test_rehearse_upgrade.py -m rehearsal; }
part_hosts() { tests integration/test_handbook.py -m deploy; }
part_power() { tests integration/test_handbook.py -m rehearsal -k power_cuts; }
part_restore() { tests integration/test_handbook.py -m rehearsal -k restores; }
part_kubernetes() { tools/cluster_test.sh -m rehearsal; }
part_arm() { tests integration/test_arm.py -m rehearsal; }

# Run `make test` in a clone, with the oldest and the newest Python among the classifiers of the package.
part_pythons() {
    local version
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    git clone --quiet . "$work/clone"
    for version in $(sed -n 's/.*Python :: \(3\.[0-9]*\)".*/\1/p' pyproject.toml | sed -n '1p;$p'); do
        micromamba create --quiet --yes --prefix "$work/$version" --channel conda-forge "python=$version" "python_abi=*=*_cp${version/./}"
        UV_PYTHON=$work/$version/bin/python make -C "$work/clone" test
    done
}

part_platforms() {
    part_arm
    part_pythons
}

(($#)) || set -- upgrade hosts power restore kubernetes platforms
for part; do
    declare -F "part_$part" >/dev/null || { echo "rehearse: there is no part $part; \`make help\` lists them" >&2; exit 2; }
done
for part; do
    echo "rehearse: $part" >&2
    "part_$part"
done
echo "rehearse: passed $*" >&2
