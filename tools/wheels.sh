#!/usr/bin/env bash
# Build both release wheels: tools/wheels.sh [FOLDER]. Uses the build tools in .venv, and the engine that is built already.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
out=${1:-dist}
mkdir -p "$out"
out=$(cd "$out" && pwd)

export MESHFOLD_RELEASE=1 VIRTUAL_ENV=$PWD/.venv
export PATH="$PWD/.venv/bin:$PATH:${HOME:-/root}/.cargo/bin"
rm -f "$out"/meshfold-*.whl "$out"/meshfold_native-*.whl
maturin build --locked --release --compatibility linux --manifest-path native/Cargo.toml --out "$out"
hatchling build --target wheel --directory "$out"
