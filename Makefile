# Development tasks. Each target installs its own dependencies and needs only
# Python 3.11 or later. To choose an interpreter: make test PYTHON=python3.13

PYTHON ?= python3
SECONDS ?= 60
# The test order is random unless a seed is given.
ORDER := $(if $(SEED),--randomly-seed=$(SEED))
SEED ?= 1
COUNT ?= 40
DEPLOYS ?= 4
SERVER ?= valkey
EXAMPLES ?= 1000
TIMES ?= 20
ROUNDS ?= 3
SESSIONS ?= suite servers drivers
WINDOWS_PYTHON ?= 3.12
# Two processes per core for the slow tier, whose tests spend about half their time waiting.
PER_CORE := 2
AT_ONCE ?= $(shell $(RUN) -I -c 'import os; print($(PER_CORE) * os.cpu_count())')
VENV := .venv
RUN := $(VENV)/bin/python
PIP_INSTALL := $(RUN) -m pip install --quiet --disable-pip-version-check
NOX := $(VENV).nox
# One stamp file for the demo, and one for each dependency group in pyproject.toml.
SMALL := $(VENV)/.with-demo
TEST := $(VENV)/.with-test
LINT := $(VENV)/.with-lint
BROWSER := $(VENV)/.with-browser
DOCS := $(VENV)/.with-docs
DEV := $(VENV)/.with-dev
TEMPLATES := $(shell find groupqueue demo -name '*.html' 2>/dev/null)

# Ignore the settings that another project has left in the shell. To pass one of these variables,
# set it on make's command line. tests/shell_settings.py has the first list too.
PROJECT_SETTINGS := CELERY_% DATABASE_% DJANGO_% GUNICORN_% MARIADB_% MYSQL_% OTEL_% PG% \
	PROMETHEUS_% REDIS% RUN_MAIN% SENTRY_% UVICORN_% UWSGI_% VALKEY% WEB_CONCURRENCY% prometheus_%
TOOL_SETTINGS := COVERAGE_% HYPOTHESIS_% MYPYPATH PIP_PREFIX PIP_TARGET PIP_USER PYTEST_% PYTHON% \
	UV_PYTHON VIRTUAL_ENV
SETTINGS := $(filter-out PYTHON,$(filter $(PROJECT_SETTINGS) $(TOOL_SETTINGS),$(.VARIABLES)))
$(foreach name,$(SETTINGS),$(if $(filter environment,$(origin $(name))),$(eval unexport $(name))))

# If an interpreter was chosen, replace an environment that another one has made.
ifneq ($(origin PYTHON),file)
get_version = $(shell "$(1)" -I -c 'import sys; print(sys.version)' 2>/dev/null)
ifneq ($(call get_version,$(PYTHON)),$(call get_version,$(RUN)))
NEW_VENV := new-venv
endif
endif

.DEFAULT_GOAL := help
.PHONY: help install demo demo-admin test test-both test-all test-long test-browser test-windows model mutants fuzz simulate simulate-mutants soak commits deploys full-redis web-servers cluster matrix matrix-corners prereleases clients lint format constraints reference screenshots docs performance bench bench-workloads everyday scale bench-peers bench-postgresql guard fleet fairness release clean
.NOTPARALLEL:

help: ## List the available targets
	@awk -F ':.*## ' '/^##@ / { printf "\n%s\n", substr($$0, 5) } \
		/^[a-z-]+:.*## / { printf "  make %-16s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))

##@ Try it

demo: $(SMALL) ## Process a month of real flights and verify the result
	@$(RUN) manage.py demo_flights

demo-admin: $(SMALL) ## Serve a demo site to explore the admin
	@$(RUN) manage.py demo_admin

##@ Everyday work

install: $(DEV) ## Install every development tool at once
	@touch $(SMALL) $(TEST) $(LINT) $(BROWSER) $(DOCS)

PYTEST = $(RUN) -m pytest --numprocesses=$(AT_ONCE) --dist=loadfile --no-loadscope-reorder $(ORDER)

test: SELECTION := $(or $(MARKS),$(if $(TESTS),,not slow))
test: PER_CORE := $(if $(MARKS),2,1)
test: $(TEST) ## Run the quick tests (TESTS=tests/core SEED=7 MARKS=slow DELAYED=1 SHUFFLED=1)
	$(if $(MARKS),sh scripts/promtool $(VENV)/bin)
	$(if $(MARKS),sh scripts/pgbouncer $(VENV))
	$(if $(MARKS),sh scripts/mysql $(VENV).mysql)
	$(if $(DELAYED),GROUPQUEUE_TEST_DELAYED=1) $(if $(SHUFFLED),GROUPQUEUE_TEST_SHUFFLED=1) \
		$(PYTEST) $(if $(SHUFFLED),--dist=load) $(if $(SELECTION),-m '$(SELECTION)') $(TESTS)
	$(if $(MARKS)$(TESTS),,@echo "These were the quick tests. To run the slow tests too: make test-both")

test-both: ## Run the quick and the slow tests, as CI does
	@$(MAKE) --no-print-directory test MARKS='not extended'

lint: $(LINT) ## Check formatting, style, types, import layers and templates
	$(RUN) -m ruff format --check .
	$(RUN) -m ruff check .
	$(RUN) -m mypy
	$(RUN) -m mypy --config-file= --strict --platform=win32 --follow-imports=skip \
		--cache-dir=.mypy_cache/windows $(addprefix groupqueue/common/system/,__init__.py windows.py)
	$(VENV)/bin/lint-imports
	$(RUN) scripts/check_import_cycles.py
	$(RUN) scripts/check_test_imports.py
	$(if $(TEMPLATES),$(RUN) -m djlint --lint --check $(TEMPLATES))

format: $(LINT) ## Format the code and templates
	$(RUN) -m ruff check --fix --exit-zero .
	$(RUN) -m ruff format .
	$(if $(TEMPLATES),-$(RUN) -m djlint --reformat --quiet $(TEMPLATES))

clean: ## Remove environments, caches and build output
	rm -rf $(VENV) $(VENV).tools $(VENV).peers $(VENV).redis $(VENV).mysql $(VENV).windows $(NOX)
	rm -rf $(VENV).pythons $(VENV).3.* build dist htmlcov .coverage .coverage.*
	rm -rf .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

##@ Longer tests

# Coverage runs separately because it makes process startup several times slower.
test-all: $(DEV) ## Run all tests on every server and transport
	sh scripts/promtool $(VENV)/bin
	sh scripts/pgbouncer $(VENV)
	sh scripts/mysql $(VENV).mysql
	$(PYTEST) -m 'not long' --cov --cov-report=term
	GROUPQUEUE_TEST_ALL=1 $(PYTEST) --ignore=tests/model --ignore=tests/fuzz --ignore=tests/web_servers
	GROUPQUEUE_TEST_ALL=1 FUZZ_TIMES=$(TIMES) MODEL_EXAMPLES=$(EXAMPLES) \
		$(PYTEST) --dist=worksteal tests/model tests/fuzz tests/worker/test_lease_table.py
	GROUPQUEUE_TEST_ALL=1 $(MAKE) test-browser
	$(MAKE) web-servers test-windows matrix-corners soak

test-long: ## Run the longest tests, including the extended ones that CI leaves out
	@$(MAKE) --no-print-directory test MARKS=long

test-browser: $(BROWSER) ## Test the admin in Chromium (GROUPQUEUE_TEST_ALL=1 for all tests and themes, on a large site)
	sh scripts/chromium
	$(RUN) -m pytest -m 'browser$(if $(GROUPQUEUE_TEST_ALL),, and not extended)' tests/browser

test-windows: $(TEST) ## Test on Python for Windows, under wine (WINDOWS_PYTHON=3.11 TESTS=tests/core)
	sh scripts/wine
	$(RUN) -m support.wine $(VENV).windows $(WINDOWS_PYTHON) \
		-m pytest $(ORDER) $(or $(TESTS),@tests/windows/selection.txt)

web-servers: $(VENV)/.with-web ## Test BACKGROUND_SEND under gunicorn, uWSGI and uvicorn
	sh scripts/pgbouncer $(VENV)
	sh scripts/mysql $(VENV).mysql
	test -d $(VENV)/uwsgi-2.0.26 || $(PIP_INSTALL) --target $(VENV)/uwsgi-2.0.26 pyuwsgi==2.0.26
	$(RUN) -m pytest tests/web_servers

##@ Other versions

matrix: $(NOX)/.made ## Test every supported Python, Django, server and driver
	-sh scripts/python 3.14 >/dev/null
	$(NOX)/bin/nox --session $(SESSIONS) $(if $(TESTS),-- $(TESTS))

matrix-corners: $(NOX)/.made ## Run smoke tests on the oldest and newest supported versions
	$(NOX)/bin/nox --session corners

prereleases: $(NOX)/.made ## Test private APIs and tasks with prereleases of Django, redis-py and django-tasks
	$(NOX)/bin/nox --session prereleases backport

clients: $(NOX)/.made ## Test that outages are recognized behind the newest HTTP clients and SDKs
	$(NOX)/bin/nox --session clients

constraints: $(NOX)/.made ## Pin new dependencies in constraints.txt (UPGRADE=1 to update all)
	$(NOX)/bin/uv pip compile --quiet pyproject.toml --all-extras --universal --python-version 3.11 \
		--group dev --group release --group web \
		--no-annotate --custom-compile-command 'make constraints' --output-file constraints.txt \
		$(if $(UPGRADE),--upgrade)

##@ Verify the guarantees

model: $(TEST) ## Run the model-based tests and the worker's simulation with new seeds (EXAMPLES=5000)
	MODEL_EXAMPLES=$(EXAMPLES) $(RUN) -m pytest tests/model tests/worker/test_lease_table.py \
		-p no:randomly --no-header -q

fuzz: $(TEST) ## Run the fuzz tests with more input (TIMES=100)
	FUZZ_TIMES=$(TIMES) $(RUN) -m pytest tests/fuzz --no-header -q

mutants: $(TEST) ## Run mutation tests and list the surviving mutants (COUNT=100 WITHIN=groupqueue/tasks TESTS=tests/tasks)
	@$(RUN) -m proof.mutate --count $(COUNT) --seed $(SEED) $(if $(WITHIN),--within $(WITHIN)) \
		--tests='-m "not slow" $(TESTS)' --tests='-m "slow and not long" $(TESTS)'

# An option with a variable's value, but only if the command line has set that variable.
given = $(if $(filter command line,$(origin $(1))),$(2) $($(1)))

simulate: $(TEST) ## Simulate the durable protocol under faults (SEED=7 COUNT=100 SECONDS=600 PROFILE=shards SMALL_WORLD=all PLAN=file TRACE=1)
	@$(RUN) -m proof.simulation $(call given,SEED,--seed) $(call given,COUNT,--count) \
		$(call given,SECONDS,--seconds) $(call given,SMALL_WORLD,--small) \
		$(call given,PROFILE,--profile) $(call given,PLAN,--plan) $(if $(filter-out 0,$(TRACE)),--trace)

simulate-mutants: $(TEST) ## Check that the simulator finds reverted fixes and random mutants (COUNT=100 SEED=7)
	@$(RUN) -m proof.simulation.mutants --reverts
	@$(RUN) -m proof.simulation.mutants --count $(COUNT) --seed $(SEED) $(if $(WITHIN),--within $(WITHIN))

soak: $(TEST) ## Run the fault-injection soak test (SECONDS=3600 SEED=7 SERVER=redis KEEP=1)
	@$(RUN) -m proof.soak --seconds $(SECONDS) --seed $(SEED) --server $(SERVER) $(if $(KEEP),--keep)

commits: $(TEST) ## Test all features end to end under faults (SECONDS=600 SEED=7 DURABLE=1 LOSSES=1)
	@$(RUN) -m proof.commits --seconds $(SECONDS) --seed $(SEED) $(if $(KEEP),--keep) \
		$(if $(DURABLE),--durable) $(if $(LOSSES),--losses)

deploys: $(TEST) ## Run a site through deploys, pauses and kills (SEED=7 DEPLOYS=10)
	DEPLOYS_SEED=$(SEED) DEPLOYS_COUNT=$(DEPLOYS) $(RUN) -m pytest -m long tests/worker/test_ordinary_day.py

full-redis: $(TEST) ## Run ten times the tasks that fill a 25 MB server, and a bad release
	GROUPQUEUE_TEST_SERVERS=$(SERVER) $(RUN) -m pytest -m long tests/worker/test_full_redis.py

cluster: $(TEST) ## Test slot migration and failover (requires redis-server)
	@$(RUN) -m proof.cluster --seed $(SEED) $(if $(KEEP),--keep)

##@ Measure

guard: $(TEST) ## Check the counts of calls, bytes, queries, threads and modules against benchmarks/guard.json
	@$(RUN) -m benchmarks.guard

performance: $(TEST) ## Measure and rewrite the tables in docs/reference/performance.md (ONLY=peers)
	@$(RUN) -m benchmarks.performance $(ONLY)

bench: $(TEST) ## Measure throughput and latency
	@$(RUN) -m benchmarks.run

bench-workloads: $(TEST) ## Compare async handlers, tasks and other workloads with their goals (ONLY='task*')
	@$(RUN) -m benchmarks.workloads --rounds $(ROUNDS) $(if $(ONLY),--only '$(ONLY)')

everyday: $(TEST) ## Compare everyday workloads with other git refs (REFS='v1.2.2 main' ONLY='*hang*')
	@$(RUN) -m benchmarks.workloads.everyday $(REFS) $(if $(ONLY),--only '$(ONLY)')

bench-peers: $(TEST) ## Compare throughput with other queues
	@$(RUN) -m benchmarks.peers

bench-postgresql: $(TEST) ## Compare queues on a PostgreSQL workload (ROUNDS=5)
	@$(RUN) -m benchmarks.workloads.comparison --rounds $(ROUNDS)

scale: $(TEST) ## Benchmark a million groups and messages
	@$(RUN) -m benchmarks.scale

fleet: $(TEST) ## Measure sharding overhead and simulate 1,000 workers
	@$(RUN) -m benchmarks.fleet

fairness: $(TEST) ## Simulate waiting times under different loads and priorities
	@$(RUN) -m benchmarks.fairness

##@ Documentation and releases

docs: $(DOCS) ## Build the documentation in build/docs
	NO_COLOR=1 $(RUN) -m sphinx --fail-on-warning --fresh-env --quiet docs build/docs
	@echo "Open build/docs/index.html"

reference: $(TEST) ## Regenerate the API and command references in docs/reference
	$(RUN) scripts/reference.py

screenshots: $(BROWSER) ## Retake the screenshots in docs/images while `make demo-admin` is running
	sh scripts/chromium
	$(RUN) scripts/screenshots.py

release: $(VENV)/.with-release ## Build and try the last commit's sdist and wheel in dist/ (TAG=v1.2.3 REPOSITORY=url MANUAL=url)
	@$(RUN) -m scripts.release --tag="$$TAG" --repository="$$REPOSITORY" --manual="$$MANUAL"

# Stamp files trigger a reinstall when the dependencies change. Installation
# output goes to stderr, leaving stdout for the requested target.

# Collect the tests once, in two halves, so that the xdist workers don't each compile them.
COLLECT := $(RUN) -m pytest --collect-only >/dev/null
HALF := tests/management tests/transport tests/worker
PRECOMPILE := $(COLLECT) $(HALF) & $(COLLECT) $(addprefix --ignore=,$(HALF)); wait

# uv is several times faster than pip, but doesn't read pip's configuration,
# so pip is the fallback. It reads dependency groups from version 25.1.
$(VENV)/.with-%: PACKAGES = --editable '.[django-redis,embedded,speed,testing]' --group $*
$(SMALL): PACKAGES = --editable '.[django-redis,django-tasks,embedded,speed]'
$(DOCS): PACKAGES = --editable . --group docs
$(VENV)/.with-release: PACKAGES = --group release
$(VENV)/.with-%: REQUIREMENTS = --constraint constraints.txt $(PACKAGES)
$(VENV)/.with-%: pyproject.toml constraints.txt scripts/bootstrap $(NEW_VENV)
	@{ sh scripts/bootstrap "$(PYTHON)" $(VENV) \
		&& echo "Installing the $* dependencies into $(VENV) ..." \
		&& { { test -x $(VENV)/bin/uv || $(PIP_INSTALL) uv; } \
			&& $(VENV)/bin/uv pip install --quiet --python $(RUN) $(REQUIREMENTS) \
			|| { $(PIP_INSTALL) 'pip>=25.1' && $(PIP_INSTALL) $(REQUIREMENTS); }; } \
		&& touch $@; } >&2
	@$(if $(filter dev test,$*),$(PRECOMPILE))

.PHONY: new-venv
new-venv:
	@sh scripts/bootstrap "$(PYTHON)" $(VENV) --replace >&2

# nox creates each session's environment inside this directory.
$(NOX)/.made: scripts/bootstrap
	@{ sh scripts/bootstrap "$(PYTHON)" $(NOX) \
		&& echo "Installing nox and uv into $(NOX) ..." \
		&& $(NOX)/bin/python -m pip install --quiet --disable-pip-version-check nox uv \
		&& { sh scripts/python 3.15 >/dev/null || true; } \
		&& touch $@; } >&2
