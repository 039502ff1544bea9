# What one can do here; each target sets up what it needs by itself, given
# Python 3.11 or newer. Another interpreter: make PYTHON=python3.13 test

PYTHON ?= python3
SECONDS ?= 60
# The test order is random unless a seed is given.
ORDER := $(if $(SEED),--randomly-seed=$(SEED))
SEED ?= 1
COUNT ?= 40
SERVER ?= valkey
EXAMPLES ?= 1000
TIMES ?= 20
ROUNDS ?= 3
SESSIONS ?= suite servers drivers
# Tests wait as often as they compute.
AT_ONCE ?= $(shell $(PYTHON) -c 'import os; print(2 * os.cpu_count())')
VENV := .venv
RUN := $(VENV)/bin/python
PIP_INSTALL := $(RUN) -m pip install --quiet --disable-pip-version-check
NOX := $(VENV).nox
SMALL := $(VENV)/.small
DEV := $(VENV)/.dev
TEMPLATES := $(shell find groupqueue demo -name '*.html' 2>/dev/null)

# Compiled once, which looking at the tests does, and not by each process that a test starts.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help demo demo-admin test test-all test-long test-browser model mutants fuzz soak commits cluster matrix matrix-corners lint format bench scale bench-peers bench-work guard fleet fairness build clean
.NOTPARALLEL:

help: ## list what can be made
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-16s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))

demo: $(SMALL) ## a month of real flights through the queue, checked; ends with a line of JSON
	@$(RUN) manage.py demo_flights

demo-admin: $(SMALL) ## the same data on a running site with its admin, to look at
	@$(RUN) manage.py demo_admin

PYTEST := $(RUN) -m pytest --numprocesses=$(AT_ONCE) --dist=loadfile --no-loadscope-reorder $(ORDER)

test: $(DEV) ## each behaviour once, against a real server; make test SEED=7 fixes the order
	$(PYTEST)

# Coverage has a pass of its own: it makes each process start several times slower.
test-all: $(DEV) ## the same on each server and executor, and all that takes long
	sh scripts/promtool $(VENV)/bin
	$(PYTEST) --cov --cov-report=term
	GROUPQUEUE_TEST_ALL=1 $(PYTEST) --ignore=tests/model --ignore=tests/fuzz
	GROUPQUEUE_TEST_ALL=1 FUZZ_TIMES=$(TIMES) MODEL_EXAMPLES=$(EXAMPLES) \
		$(PYTEST) --dist=worksteal tests/model tests/fuzz
	GROUPQUEUE_TEST_ALL=1 $(MAKE) test-browser
	$(MAKE) matrix-corners soak

test-long: $(DEV) ## what takes many seconds: soak, killed processes, benchmarks, the README
	sh scripts/promtool $(VENV)/bin
	$(PYTEST) -m long

test-browser: $(DEV) ## an operator's night in the admin, in Chromium; GROUPQUEUE_TEST_ALL=1 for a large site
	sh scripts/chromium
	$(RUN) -m pytest -m browser tests/browser

model: $(DEV) ## random lives of a queue against a model of it; make EXAMPLES=5000 model
	MODEL_EXAMPLES=$(EXAMPLES) $(RUN) -m pytest tests/model -p no:randomly --no-header -q

mutants: $(DEV) ## make small mistakes in the code and see which ones no test notices; make COUNT=100 mutants
	@$(RUN) -m proof.mutate --count $(COUNT) --seed $(SEED)

soak: $(DEV) ## break everything around workers, then check; make soak SECONDS=3600 SEED=7 SERVER=redis KEEP=1
	@$(RUN) -m proof.soak --seconds $(SECONDS) --seed $(SEED) --server $(SERVER) $(if $(KEEP),--keep)

commits: $(DEV) ## run all features together under faults, then check the database; make commits SECONDS=600 SEED=7
	@$(RUN) -m proof.commits --seconds $(SECONDS) --seed $(SEED) $(if $(KEEP),--keep)

cluster: $(DEV) ## move slots and kill primaries of a cluster and behind Sentinel, then check; needs redis-server
	@$(RUN) -m proof.cluster --seed $(SEED) $(if $(KEEP),--keep)

fuzz: $(DEV) ## random input, many times as much as the tests try; make TIMES=100 fuzz
	FUZZ_TIMES=$(TIMES) $(RUN) -m pytest tests/fuzz --no-header -q

matrix: $(NOX)/.made ## all tests on each Python with each Django, then on each server and driver
	$(NOX)/bin/nox --session $(SESSIONS) $(if $(TESTS),-- $(TESTS))

matrix-corners: $(NOX)/.made ## a selection of them on the oldest, and on the newest, of everything
	$(NOX)/bin/nox --session corners

lint: $(DEV) ## format, lint, types, layers and templates
	$(RUN) -m ruff format --check .
	$(RUN) -m ruff check .
	$(RUN) -m mypy
	$(VENV)/bin/lint-imports
	$(RUN) scripts/check_import_cycles.py
	$(if $(TEMPLATES),$(RUN) -m djlint --lint --check $(TEMPLATES))

format: $(DEV) ## write the format that lint asks for
	$(RUN) -m ruff check --fix --exit-zero .
	$(RUN) -m ruff format .
	$(if $(TEMPLATES),-$(RUN) -m djlint --reformat --quiet $(TEMPLATES))

bench: $(DEV) ## measure; prints a table and writes benchmarks/latest.json
	@$(RUN) -m benchmarks.run

scale: $(DEV) ## hold costs and memory at a million groups and messages against goals; writes benchmarks/scale.json
	@$(RUN) -m benchmarks.scale

bench-peers: $(DEV) ## measure beside other queues, installed for it; writes benchmarks/peers.json and .svg
	@$(RUN) -m benchmarks.peers

bench-work: $(DEV) ## measure a handler that uses PostgreSQL, beside other queues; make ROUNDS=5 bench-work
	@$(RUN) -m benchmarks.work --rounds $(ROUNDS)

guard: $(DEV) ## hold what operations cost, in commands and bytes, against benchmarks/guard.json
	@$(RUN) -m benchmarks.guard

fleet: $(DEV) ## measure 1,000 light workers over 16 shards, and a real one over 1, 4 and 16
	@$(RUN) -m benchmarks.fleet

fairness: $(DEV) ## simulate floods, fresh groups and tiers; prints who waits how long
	@$(RUN) -m benchmarks.fairness

build: $(DEV) ## sdist and wheel, in dist/
	$(RUN) -m build

clean: ## remove what the other targets made
	rm -rf $(VENV) $(VENV).tools $(VENV).peers $(NOX) build dist htmlcov .coverage .coverage.*
	rm -rf .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# The stamps say for which pyproject.toml the environment was made. Their
# output goes to stderr: stdout is for what was asked for.

$(SMALL): pyproject.toml scripts/bootstrap
	@{ sh scripts/bootstrap "$(PYTHON)" $(VENV) \
		&& echo "Installing groupqueue for the demo into $(VENV) ..." \
		&& $(PIP_INSTALL) --editable '.[django-redis,embedded,speed]' \
		&& touch $@; } >&2

$(DEV): pyproject.toml scripts/bootstrap
	@{ sh scripts/bootstrap "$(PYTHON)" $(VENV) \
		&& echo "Installing groupqueue and its development tools into $(VENV) ..." \
		&& $(PIP_INSTALL) --no-compile --editable '.[dev]' \
		&& $(RUN) -m pytest --collect-only --quiet --quiet >/dev/null \
		&& touch $@ $(SMALL); } >&2

# The sessions have environments of their own, below this one.
$(NOX)/.made: scripts/bootstrap
	@{ sh scripts/bootstrap "$(PYTHON)" $(NOX) \
		&& echo "Installing nox and uv into $(NOX) ..." \
		&& $(NOX)/bin/python -m pip install --quiet --disable-pip-version-check nox uv \
		&& { command -v python3.14 || ! command -v micromamba || micromamba create --yes --quiet \
			--prefix $(NOX)/next --override-channels --channel conda-forge python=3.14 || true; } \
		&& touch $@; } >&2
