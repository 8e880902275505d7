#!/usr/bin/env bash
# Build both wheels, install them into an empty environment outside the checkout, and do there what a new user does first.
# It needs the type checkers in .venv: run `make bootstrap` before.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
root=$PWD
export UV_SYSTEM_CERTS=1 UV_PYTHON_DOWNLOADS=never
export PATH="$PATH:${HOME:-/root}/.cargo/bin:${HOME:-/root}/.local/bin"
place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT

tools/wheels.sh "$place/dist"
pytest=$(grep -o '^pytest==[^ ]*' tools/requirements/dev.txt)
if command -v uv >/dev/null && uv --version >/dev/null 2>&1; then
    uv venv --quiet --python .venv/bin/python "$place/venv"
    uv pip install --quiet --python "$place/venv/bin/python" --require-hashes -r tools/requirements/run.txt -r tools/requirements/server.txt
    uv pip install --quiet --python "$place/venv/bin/python" --no-deps "$place"/dist/*.whl
    uv pip install --quiet --python "$place/venv/bin/python" "$pytest"
else
    .venv/bin/python -m venv "$place/venv"
    "$place/venv/bin/pip" install --quiet --require-hashes -r tools/requirements/run.txt -r tools/requirements/server.txt
    "$place/venv/bin/pip" install --quiet --no-deps "$place"/dist/*.whl
    "$place/venv/bin/pip" install --quiet "$pytest"
fi
cd "$place" # Python cannot import modules of the checkout from here
"$place/venv/bin/python" - <<'PY'
import importlib.metadata as metadata

versions = {name: metadata.version(name) for name in ("meshfold", "meshfold-native")}
assert len(set(versions.values())) == 1, versions
pin = f"meshfold-native=={versions['meshfold']}"
assert pin in (metadata.requires("meshfold") or []), f"the release wheel does not pin {pin}"
PY
cat >typed.py <<'PY'
from typing import assert_type

import meshfold as mf

celsius = mf.route("kiln", "thermal", "celsius", schema=mf.Schema.float())
assert_type(celsius, mf.Route[float])
assert_type(mf.Schema.of(list[int]), mf.Schema[list[int]])
assert_type(mf.__version__, str)
assert_type(mf.Network(mf.Graph(), "kiln"), mf.Network)


def graph_of(node: mf.Node) -> None:
    assert_type(node.graph, mf.Graph)
PY
"$place/venv/bin/python" typed.py
"$root/.venv/bin/python" -m mypy --strict --python-executable "$place/venv/bin/python" typed.py
"$root/.venv/bin/pyright" --pythonpath "$place/venv/bin/python" typed.py
"$place/venv/bin/meshfold" version
"$place/venv/bin/meshfold" up --ui --for 5s --json >"$place/up.json"
"$place/venv/bin/python" "$root/tools/check_up.py" --short "$place/up.json"
"$place/venv/bin/meshfold" new app
(cd app && "$place/venv/bin/python" -m pytest -q)
