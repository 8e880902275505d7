#!/usr/bin/env bash
# A stage in TypeScript, on a generated client: it consumes orders, and publishes their totals. Needs: Node.js 26, and `meshfold up --api`.
#
# Usage: API_URL=http://127.0.0.1:PORT API_TOKEN=mft_... ./run.sh
set -euo pipefail
cd "$(dirname "$0")"
npm install --silent --no-package-lock --no-audit --no-fund >&2
npx openapi-typescript "$API_URL/v1/openapi.json" --default-non-nullable=false --output api.d.ts >&2
npx tsc --strict --skipLibCheck --module nodenext --target es2022 main.ts >&2
exec node main.js
