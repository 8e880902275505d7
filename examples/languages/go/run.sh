#!/usr/bin/env bash
# A stage in Go, on a generated client: it consumes totals, and publishes a decision for each. Needs: Go 1.27, and `meshfold up --api`.
#
# Usage: API_URL=http://127.0.0.1:PORT API_TOKEN=mft_... ./run.sh
set -euo pipefail
cd "$(dirname "$0")"
go run github.com/oapi-codegen/oapi-codegen/v2/cmd/oapi-codegen@v2.9.0 \
    -package main -generate types,client -response-type-suffix Reply -o api.go "$API_URL/v1/openapi.json"
go mod tidy
go build -o stage .
exec ./stage
