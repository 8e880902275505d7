# Shortcuts for uv, pytest and Cargo. Every target works in a new clone, and installs uv into target/uv if you have none.
.DEFAULT_GOAL := help
.PHONY: help uv bootstrap up test test-slow coverage mutate soak rehearse test-deploy test-connectors test-clients test-library test-install advisories lint check imports clippy mypy pyright \
	test-rust fix hooks docs lock wheel ci

# Do not print the commands: `make up ARGS="--for 15s --json"` must print only a JSON document.
.SILENT:
MAKEFLAGS += --no-print-directory

HOME ?= /root
export PATH := $(PATH):$(HOME)/.cargo/bin:$(HOME)/.local/bin
export UV_SYSTEM_CERTS := 1
# Without cached bytecode, every process would compile the modules that it imports.
unexport PYTHONDONTWRITEBYTECODE
export UV := $(shell PATH="$(PATH)"; uv --version >/dev/null 2>&1 && echo uv || echo $(CURDIR)/target/uv/bin/uv)
BIN := .venv/bin
PYTEST := $(BIN)/python -m pytest
# By default, a worker that crashes is replaced, and its test runs again.
WORKERS := -n auto --max-worker-restart=0
PARALLEL := $(WORKERS) --dist loadscope --no-loadscope-reorder
ARGS ?=

help:
	echo 'make bootstrap        create .venv, and build what has changed ("uv sync")'
	echo 'make up ARGS="..."    run a complete encrypted mesh on this machine (ARGS are those of "meshfold up")'
	echo 'make test             check that Meshfold works on this machine: the quick tests of each package, and a whole mesh'
	echo 'make test-slow        run the other Python tests of CI: faults, commands, a NATS cluster, a container, a browser'
	echo 'make test-rust        run the tests of all Rust crates'
	echo 'make coverage         run the Python tests of CI, and list what they do not cover'
	echo 'make mutate           plant 60 random faults in the classes behind the guarantees, and count those that tests catch'
	echo 'make soak             run more seeds, larger sizes and long runs: chaos, the life test and fuzzing (takes hours)'
	echo 'make rehearse         rehearse a release; PARTS selects from upgrade, offline_upgrade, hosts, power, restore, kubernetes, fleet and platforms'
	echo 'make test-deploy      test the handbook for three hosts, the image, containers, Kubernetes and Jaeger'
	echo 'make test-connectors  test every connector against its real server, and a gateway through 50 kills'
	echo 'make test-clients     test the HTTP API with generated clients in TypeScript and Go, and with schemathesis'
	echo 'make test-library     test all families of the standard library, and its examples on real recordings'
	echo 'make test-install     install Meshfold into empty environments with pip and uv, and use it there'
	echo 'make advisories       look for published vulnerabilities in the Rust and Python dependencies; needs cargo-deny and the internet'
	echo 'make lint             check format, lints and generated lists; takes seconds, and builds nothing'
	echo 'make check            the same, and Clippy, types and layers'
	echo 'make fix              format the code, apply automatic fixes, and write generated files'
	echo 'make hooks            let Git check format and lints before each commit'
	echo 'make docs             build the manual into target/site, and run the code in it'
	echo 'make lock             update the hashed dependency lists of the image in tools/requirements/'
	echo 'make wheel            build the release wheel into dist/'
	echo 'make ci               run everything that CI runs'

uv:

$(CURDIR)/target/uv/bin/uv:
	python3 -m venv target/uv
	target/uv/bin/pip install --quiet --disable-pip-version-check uv >&2

# The Cargo profile of the engine. `editable` compiles fastest, and `optimized` saves time in the long test suites.
ENGINE_PROFILE ?= editable
test-slow coverage mutate soak rehearse test-deploy test-connectors test-clients test-library: ENGINE_PROFILE := $(subst editable,optimized,$(ENGINE_PROFILE))

# uv hides the output of a build, so Cargo gets a copy of stderr for its progress.
# uv builds again when a variable changes, so the default profile is not named: `uv run` then uses the same build.
SYNC = $(addprefix ENGINE_PROFILE=,$(filter-out editable,$(ENGINE_PROFILE))) ENGINE_OUTPUT_FD=9 $(UV) sync --inexact --no-progress 9>&2

bootstrap: $(UV)
	$(SYNC)

up: $(UV)
	$(SYNC) --no-dev --group image --extra server
	$(if $(filter editable,$(ENGINE_PROFILE)),echo 'The engine is not optimized. "make up ENGINE_PROFILE=release" builds a much faster one.' >&2)
	exec $(BIN)/meshfold up $(if $(filter --empty,$(ARGS)),,--tour) $(ARGS)

# The tests share the compiled dependencies of the engine. Our own crates get the settings of a debug build.
DEBUG_SETTINGS := opt-level=0 debug-assertions=true overflow-checks=true
TESTED_CRATES := meshfold-core meshfold-stores meshfold-consensus
CRATES ?= --workspace
test-rust:
	cargo test --locked $(CRATES) --profile $(ENGINE_PROFILE) \
		$(foreach crate,$(TESTED_CRATES),$(addprefix --config profile.$(ENGINE_PROFILE).package.$(crate).,$(DEBUG_SETTINGS))) -- --quiet

# The tests of the other crates would compile the engine again. Here, Python tests them through the binding.
# These tests seldom wait, and each worker imports all of them, so one worker for each core is enough.
test: $(UV)
	$(SYNC) --no-dev --group test
	$(MAKE) test-rust CRATES=--package=meshfold-consensus
	echo 'test: only the quick tests run here. "make test-slow" runs the others, and "make ci" everything.'
	$(PYTEST) $(PARALLEL) --maxprocesses $$(getconf _NPROCESSORS_ONLN) -m quick $(ARGS)

IN_CI := not soak and not deploy and not rehearsal and not peers
# The first command compiles the tests to bytecode. Otherwise each worker of pytest does it, at the same time.
test-slow: bootstrap
	$(PYTEST) --collect-only $(ARGS) >/dev/null || true # the test run reports the errors
	$(PYTEST) $(PARALLEL) -m "not quick and $(IN_CI)" $(ARGS)

coverage: bootstrap
	$(PYTEST) $(PARALLEL) --cov --cov-context=test -m "$(IN_CI)" $(ARGS)

mutate: bootstrap
	$(BIN)/python -m tools.mutate $(ARGS)

soak: SEED := $(shell date +%s)
soak: bootstrap
	echo 'soak: the new seeds begin at $(SEED); "make soak SEED=$(SEED)" repeats them'
	echo 'soak: long tests'
	$(PYTEST) $(PARALLEL) -m soak --new-seeds=$(SEED) --ignore testing/tests/life $(ARGS)
	echo 'soak: lives of the plant, twenty of them for three years'
	$(PYTEST) $(WORKERS) --dist worksteal -m soak --new-seeds=$(SEED) testing/tests/life $(ARGS)
	echo 'soak: the simulation of Raft'
	MESHFOLD_SEEDS=$(SEED)..$$(($(SEED) + 150)) $(MAKE) test-rust
	echo 'soak: five minutes of chaos'
	$(BIN)/python -m tools.chaos --minutes 5 --seed $(SEED)
	echo 'soak: two minutes of chaos for durable routes'
	$(BIN)/python -m tools.chaos --workload durable --servers 1 --minutes 2 --seed $(SEED)
	echo 'soak: fuzzing'
	$(BIN)/python -m tools.fuzz --seed $(SEED)

PARTS ?=
rehearse: bootstrap
	tools/rehearse.sh $(PARTS)

test-deploy: bootstrap
	tools/deploy_test.sh $(ARGS)

PEERS ?= $(CURDIR)/target/peers
test-connectors: bootstrap
	tools/install_peers.sh $(PEERS)
	CI=true PATH="$$PATH:$(PEERS)" NODE_PATH=$(PEERS)/node_modules MESHFOLD_TEST_KAFKA=$(PEERS)/kafka $(PYTEST) connectors/tests ops/tests/cli/test_gateway_commands.py $(ARGS)

test-clients: bootstrap
	$(UV) venv --quiet --allow-existing target/schemathesis
	$(UV) pip install --quiet --python target/schemathesis 'schemathesis>=4.32,<5'
	PATH="$$PATH:$(CURDIR)/target/schemathesis/bin" $(PYTEST) integration/http_api/test_clients.py $(ARGS)

test-library: $(UV)
	$(SYNC) --group library
	$(UV) pip install --python $(BIN)/python --editable 'library/media[audio,draw,model,scene,shader]' --group library/media/pyproject.toml:test
	tools/library_test.sh $(ARGS)

INSTALL_PROFILE ?= release
# The version of Python on which the installed wheel runs its tour. The default is that of .venv.
TOUR_PYTHON ?=
test-install: bootstrap
	ENGINE_PROFILE=$(INSTALL_PROFILE) tools/check_install.sh $(TOUR_PYTHON)

lint: $(UV)
	$(UV) sync --inexact --only-group lint
	cargo fmt --all --check
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/python -m tools.engine_layers
	$(BIN)/python -m tools.registry --check
	$(BIN)/python -m tools.examples --check

# Its parts are independent, so `make -j3 check` uses both cores while the engine is built.
check: lint mypy pyright imports clippy

# The checks that import Meshfold.
imports: bootstrap
	$(BIN)/lint-imports
	$(BIN)/python -m tools.chart_values --check
	$(BIN)/python -m mypy.stubtest meshfold_native --concise --ignore-disjoint-bases --allowlist tools/stubtest-allow.txt --ignore-unused-allowlist

# With the engine's profile, Clippy shares the build of aws-lc's C code and of the macros.
# maturin configures pyo3-ffi differently. Without a separate copy, the next build would compile the binding again.
clippy:
	cargo clippy --profile $(ENGINE_PROFILE) --config profile.$(ENGINE_PROFILE).package.pyo3-ffi.opt-level=0 --locked --workspace --all-targets -- -D warnings

mypy: bootstrap
	$(BIN)/mypy

pyright: bootstrap
	$(BIN)/pyright

fix: bootstrap
	$(BIN)/python -m tools.registry
	$(BIN)/python -m tools.formats
	$(BIN)/python -m tools.examples
	$(BIN)/python -m tools.commands
	$(BIN)/python -m tools.call_table
	$(BIN)/python -m tools.limits
	$(BIN)/python -m tools.template_page
	cargo fmt --all
	cargo clippy --quiet --fix --allow-dirty --allow-staged --workspace --all-targets
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

hooks: bootstrap
	$(BIN)/pre-commit install

docs: bootstrap
	PYTHONPATH=. $(BIN)/zensical build --clean
	$(PYTEST) tools/tests/test_docs.py

EXPORT := $(UV) export --quiet --no-header --no-annotate --no-emit-project --no-dev
lock: $(UV)
	$(EXPORT) --group image --output-file tools/requirements/run.txt
	$(EXPORT) --only-group build --output-file tools/requirements/build.txt

# The first list has the versions of the image. The second has the libraries of all extras.
AUDIT := $(UV) tool run pip-audit --disable-pip --require-hashes --strict --requirement
advisories: $(UV)
	cargo deny --locked check
	$(AUDIT) tools/requirements/run.txt
	$(EXPORT) --all-extras --output-file target/extras.txt
	$(AUDIT) target/extras.txt

DIST ?= dist
wheel: $(UV)
	$(UV) build --wheel --clear --out-dir $(DIST)

ci:
	.ci/run
