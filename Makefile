# Every target works in a new clone. It first creates .venv and builds what has changed.
.DEFAULT_GOAL := help
.PHONY: help bootstrap packages up test test-slow coverage soak test-deploy test-connectors test-library lint check imports clippy types \
	fix hooks docs lock wheels ci

# Do not print the commands: `make up ARGS="--for 15s --json"` must print only a JSON document.
.SILENT:
MAKEFLAGS += --no-print-directory

BIN := .venv/bin
PYTEST := $(BIN)/python -m pytest
PARALLEL := -n auto --dist loadscope --no-loadscope-reorder
ARGS ?=

help:
	echo 'make up ARGS="..."    run a complete encrypted mesh on this machine (ARGS are those of "meshfold up")'
	echo 'make test             run the Rust and Python tests'
	echo 'make test-slow        run the slower tests of CI: faults, commands, a NATS cluster, a container, a browser'
	echo 'make coverage         run the Python tests of "make test" and the slow simulated ones, and list what they do not cover'
	echo 'make soak             run chaos, kills, the life test and fuzzing, and the longest tests'
	echo 'make test-deploy      test the handbook for three hosts, the image, containers, Kubernetes and Jaeger'
	echo 'make test-connectors  test every connector against its real server, and a gateway through 50 kills'
	echo 'make test-library     test all families of the standard library, and its examples on real recordings'
	echo 'make lint             check format, lints and generated lists; takes seconds, and builds nothing'
	echo 'make check            the same, and Clippy, types and layers'
	echo 'make fix              format the code, apply automatic fixes, and write generated files'
	echo 'make hooks            let Git check format and lints before each commit'
	echo 'make docs             build the manual into target/site, and run the code in it'
	echo 'make lock             update the hashed dependency lists in tools/requirements/'
	echo 'make wheels           build both release wheels into dist/'
	echo 'make ci               run everything that CI runs'

packages:
	tools/bootstrap.sh dev

bootstrap: packages
	tools/bootstrap.sh engine

up:
	tools/bootstrap.sh run server engine
	exec $(BIN)/meshfold up $(ARGS)

test: bootstrap
	cargo test --locked --workspace -- --quiet
	$(PYTEST) $(PARALLEL) -m "not slow and not soak and not deploy and not peers" $(ARGS)

test-slow: bootstrap
	$(PYTEST) $(PARALLEL) -m "slow and not soak and not peers" $(ARGS)

coverage: bootstrap
	$(PYTEST) $(PARALLEL) --cov --cov-context=test -m "(not slow or in_simulation) and not soak and not deploy and not peers" $(ARGS)

soak: bootstrap
	echo 'soak: long tests'
	$(PYTEST) $(PARALLEL) -m soak --ignore testing/tests/life $(ARGS)
	echo 'soak: twenty lives of three years'
	$(PYTEST) -n auto --dist worksteal -m soak testing/tests/life $(ARGS)
	echo 'soak: five minutes of chaos'
	$(BIN)/python tools/chaos.py --minutes 5 --seed 1
	echo 'soak: two minutes of chaos for durable routes'
	$(BIN)/python tools/chaos.py --workload durable --servers 1 --minutes 2 --seed 5457
	echo 'soak: twenty minutes of the life test'
	$(BIN)/python -m testing.tests.life --seed 1000 --minutes 20
	echo 'soak: fuzzing'
	$(BIN)/python tools/fuzz.py --quick

test-deploy: bootstrap
	tools/deploy_test.sh $(ARGS)

PEERS ?= $(CURDIR)/target/peers
test-connectors: bootstrap
	tools/install_peers.sh $(PEERS)
	CI=true PATH="$$PATH:$(PEERS)" NODE_PATH=$(PEERS)/node_modules MESHFOLD_TEST_KAFKA=$(PEERS)/kafka $(PYTEST) connectors/tests ops/tests/cli/test_gateway_commands.py $(ARGS)

test-library: bootstrap
	tools/bootstrap.sh library
	tools/library_test.sh $(ARGS)

lint: packages
	cargo fmt --all --check
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/python tools/registry.py --check
	$(BIN)/python tools/lock.py --check

# Its parts are independent, so `make -j3 check` uses both cores while the engine is built.
check: lint imports clippy types

# The checks that import Meshfold.
imports: bootstrap
	PYTHONPATH=target/sources $(BIN)/lint-imports
	$(BIN)/python tools/chart_values.py --check
	$(BIN)/python -m mypy.stubtest meshfold._native --concise --ignore-disjoint-bases --allowlist tools/stubtest-allow.txt --ignore-unused-allowlist --mypy-config-file pyproject.toml

clippy:
	cargo clippy --locked --workspace --all-targets -- -D warnings

types: packages
	$(BIN)/python -m mypy
	MYPYPATH=tools:core/tests:helm/tests:mesh/tests/support:ops/tests/support:connectors/tests/support:library/tests/support:security/tests:consensus/tests $(BIN)/python -m mypy $(sort tools benchmarks $(filter-out tools/% benchmarks/%,$(wildcard */tests)))
	MYPYPATH=tools:integration/containers:helm/cluster $(BIN)/python -m mypy integration/containers helm/cluster
	$(BIN)/pyright --pythonpath $(BIN)/python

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

hooks: packages
	$(BIN)/pre-commit install

docs: bootstrap
	$(BIN)/zensical build --clean
	$(PYTEST) tools/tests/test_docs.py

lock: packages
	$(BIN)/python tools/lock.py

wheels:
	tools/bootstrap.sh engine
	tools/wheels.sh dist

ci:
	.ci/run
