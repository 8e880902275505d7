#!/usr/bin/env bash
# A FastAPI shop with two workers, a call, a handler and live results. A FastStream version is included for comparison. Needs: a running `meshfold up`, and fastapi
set -euo pipefail
cd "$(dirname "$0")"
port=${1:-8000}
trap 'kill $(jobs -p); wait' EXIT

python pricing.py &
uvicorn web:app --workers 2 --port "$port" --log-level warning &
python visit.py "$port"
