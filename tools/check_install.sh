#!/usr/bin/env bash
# Install Meshfold into empty environments outside the checkout, in each way that the manual shows, and do there what a new user does first.
# Run it with `make test-install`. An argument selects another Python for the wheel and its tour.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
root=$PWD
place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT
python=$(realpath .venv/bin/python)

make wheel DIST="$place/dist"
cd "$place" # Python cannot import modules of the checkout from here

echo "test-install: the wheel" >&2
"$UV" venv --quiet --python "${1:-$python}" venv
"$UV" pip install --quiet --python venv --require-hashes --requirement "$root/tools/requirements/run.txt"
"$UV" pip install --quiet --python venv --no-index dist/*.whl # it needs no other package of ours
"$UV" pip install --quiet --python venv "$(echo dist/*.whl)[server]"
cat >typed.py <<'PY'
from typing import assert_type

import meshfold as mf
from meshfold.actors import Network

celsius = mf.route("kiln", "thermal", "celsius", schema=mf.Schema.float())
assert_type(celsius, mf.Route[float])
assert_type(mf.Schema.of(list[int]), mf.Schema[list[int]])
assert_type(mf.__version__, str)
assert_type(Network(mf.Graph(), "kiln"), Network)


def graph_of(node: mf.Node) -> None:
    assert_type(node.bridge.graph, mf.Graph)
PY
"$place/venv/bin/python" typed.py
"$root/.venv/bin/python" -m mypy --strict --python-executable "$place/venv/bin/python" typed.py
"$root/.venv/bin/pyright" --pythonpath "$place/venv/bin/python" typed.py
"$place/venv/bin/meshfold" version
"$place/venv/bin/meshfold" node monitoring dashboard | cmp - "$root/helm/meshfold/monitoring/dashboard.json"
"$place/venv/bin/meshfold" node monitoring alerts | cmp - "$root/helm/meshfold/monitoring/alerts.yaml"
"$place/venv/bin/meshfold" up --ui --tour --for 15s --json >"$place/up.json"
"$place/venv/bin/python" "$root/tools/check_up.py" "$place/up.json"

echo "test-install: pip install" >&2
"$UV" venv --quiet --seed --python "$python" with-pip
with-pip/bin/pip install --quiet --disable-pip-version-check --no-compile "$root"
with-pip/bin/meshfold version

echo "test-install: uv add" >&2
"$UV" init --quiet --bare --python "$python" project
(cd project && "$UV" add --quiet "$root" && "$UV" run --quiet meshfold version)

echo "test-install: uv tool install" >&2
UV_TOOL_DIR=$place/tools UV_TOOL_BIN_DIR=$place/bin "$UV" tool install --quiet --python "$python" "$root"
bin/meshfold version

for kind in app gateway; do
    echo "test-install: meshfold new $kind" >&2
    venv/bin/meshfold new "$kind"
    (cd "$kind" && "$UV" run --quiet --python "$python" pytest -q)
done
