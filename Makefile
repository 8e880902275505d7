# Every target works in a new clone. It first creates .venv and builds what has changed.
.DEFAULT_GOAL := help
.PHONY: help bootstrap up test test-slow check fix types lock docs wheels ci

# Do not print the commands: `make up ARGS="--for 15s --json"` must print only a JSON document.
.SILENT:
MAKEFLAGS += --no-print-directory

BIN := .venv/bin
PYTEST := $(BIN)/python -m pytest
ARGS ?=

help:
	echo 'make up ARGS="..."    run a complete encrypted mesh on this machine (ARGS are those of "meshfold up")'
	echo 'make test             run the Rust and Python tests'
	echo 'make test-slow        run the long tests: many processes, random faults, a browser'
	echo 'make check            check format, lints, types, layers and generated files, without changing anything'
	echo 'make fix              format the code, apply automatic fixes, and write generated files'
	echo 'make docs             build the manual into target/site, and run the code in it'
	echo 'make lock             update the hashed dependency lists in requirements/'
	echo 'make wheels           build both release wheels into dist/'
	echo 'make ci               run everything that CI runs'

bootstrap:
	tools/bootstrap.sh

up: bootstrap
	exec $(BIN)/meshfold up $(ARGS)

test: bootstrap
	cargo test --quiet --workspace
	$(PYTEST) -n auto --dist loadscope --no-loadscope-reorder -m "not slow and not jaeger" $(ARGS)

test-slow: bootstrap
	$(PYTEST) -n 2 --dist loadscope --no-loadscope-reorder -m slow $(ARGS)

check: bootstrap
	cargo fmt --all --check
	cargo clippy --quiet --workspace --all-targets -- -D warnings
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(MAKE) types
	$(BIN)/lint-imports
	$(BIN)/python tools/registry.py --check

types: bootstrap
	$(BIN)/python -m mypy
	MYPYPATH=tools:core/tests:helm/tests:mesh/tests:security/tests:consensus/tests $(BIN)/python -m mypy $(sort tools $(filter-out tools/%,$(wildcard */tests)))
	MYPYPATH=integration/containers:helm/cluster $(BIN)/python -m mypy integration/containers helm/cluster
	$(BIN)/pyright --pythonpath $(BIN)/python
	$(BIN)/python -m mypy.stubtest meshfold._native --concise --ignore-disjoint-bases --allowlist tools/stubtest-allow.txt --ignore-unused-allowlist --mypy-config-file pyproject.toml

fix: bootstrap
	$(BIN)/python tools/registry.py
	$(BIN)/python tools/examples.py
	$(BIN)/python tools/parity.py
	$(BIN)/python tools/hostile_rows.py
	$(BIN)/python tools/commands.py
	$(BIN)/python tools/template_page.py
	$(BIN)/python tools/api_pages.py
	cargo fmt --all
	cargo clippy --quiet --fix --allow-dirty --allow-staged --workspace --all-targets
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

docs: bootstrap
	$(BIN)/zensical build --clean
	$(PYTEST) tools/tests/test_docs.py

lock: bootstrap
	$(BIN)/python tools/lock.py

wheels: bootstrap
	tools/wheels.sh dist

ci:
	.ci/run
