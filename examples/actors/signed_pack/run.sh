#!/bin/sh
# Build a pack, sign it, load it, and use its template in a network file. Needs: nothing.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"
export MESHFOLD_PACKS_DIR="$work/packs"

# The author.
public=$(meshfold pack key author.key)
meshfold pack build "$here" --key author.key

# A machine rejects the pack until it trusts the author.
meshfold pack load units-1.0.0.mfpack 2>&1 || true
echo "packs.trust = ['$public']" > meshfold.toml
export MESHFOLD_CONFIG="$work/meshfold.toml"
meshfold pack load units-1.0.0.mfpack
meshfold network run "$here/weather.toml" --once
