# `make help` lists the targets of this file, and `make help-all` also those that it includes.
# Both print the comments that begin with ##.
# Everything is installed into .venv, which PYTHON creates (3.11 or newer).
#
# Stamp files in .venv record what is installed, so a second call starts at once and a changed pyproject.toml
# triggers a reinstall. Their names contain a checksum of this directory's path: a checkout that was copied or moved
# with its .venv reinstalls itself, and does not run the code it was copied from.

# Ray, NIXL and SlipCover have no build for Python 3.15, so that of .python-version is preferred.
PYTHON ?= $(or $(shell command -v python$$(cat .python-version)),python3)
# One more worker than a small machine has cores, because some tests wait for real processes.
WORKERS ?= 3
# Installed first, so that no other package picks the version. Without a GPU, avoid gigabytes of CUDA packages by
# pointing pip at the index of CPU builds, or set TORCH= to leave torch out and skip its tests.
TORCH ?= torch==2.16.0
ARGS ?=
# The pytest markers that `make test` selects. `make test-slow`, `test-long` and `engines` run all other tests.
MARKERS ?= not engines and not slow

VENV := .venv
VENV_PYTHON := $(VENV)/bin/python
HERE := $(shell pwd | cksum | cut -d' ' -f1)
DEMO_STAMP := $(VENV)/.kvpoll-demo-$(HERE)
FULL_STAMP := $(VENV)/.kvpoll-full-$(HERE)
BUILT_FROM := pyproject.toml setup.py Makefile $(wildcard runtime/transports/plans/*.[ch] sim/explorer/*.c)

# -P keeps this directory off sys.path; otherwise spec, sim and the others could be imported under a second name.
RUN := $(VENV_PYTHON) -P -m
# The tools are packages below tests/, and the builders of pages are in docs/.
WITH_TESTS := PYTHONPATH='$(abspath tests):$(abspath docs)'
TOOL := $(WITH_TESTS) $(RUN)
PYTEST = $(RUN) pytest -n $(WORKERS) --dist worksteal
PIP := -m pip install -qq --retries 8 --disable-pip-version-check
# For a line that -n must only print. Make runs it all the same if it has $(MAKE) in its own text.
MAKE_LATER = $(MAKE) --no-print-directory

# Mooncake and NIXL listen on all interfaces, so their tests run in a network namespace that has only loopback. Mooncake needs
# libibverbs1 (Debian: with libnl-3-200 and libnl-route-3-200).
ALONE := unshare -rn sh -ec 'ip link set lo up; exec "$$@"' -

# Some container images set this. Each of the hundreds of processes that the tests start would recompile kvpoll.
unexport PYTHONDONTWRITEBYTECODE

INCLUDED := tests/suites.mk tests/engines/environments.mk tests/engines/engines.mk tests/engines/upstream.mk tests/system/libraries.mk
.PHONY: help help-all test-startup $(shell sed -n 's/^\#\# \([a-z-]*\):.*/\1/p' Makefile $(INCLUDED))
HELP := awk '/^\#\#@ / { print "\n" substr($$0, 5) ":" } /^\#\# / { name = substr($$2, 1, length($$2) - 1); sub(/^[^:]*: /, ""); printf "  make %-17s %s\n", name, $$0 }'

help:
	@$(HELP) Makefile
	@printf '\nmake help-all also lists the demos with real engines, the other suites and the measurements.\n'

help-all:
	@$(HELP) Makefile $(INCLUDED)

##@ Develop (PYTHON=python3.14 creates .venv with that interpreter)
## demo: install what the demo needs and run it
demo: $(DEMO_STAMP)
	@$(VENV)/bin/kvpoll demo

# Every check runs even if an earlier one has failed.
define CHECKS
failed=''; \
echo '+ ruff check .'; $(RUN) ruff check . || failed="$$failed ruff-check"; \
echo '+ ruff format --check .'; $(RUN) ruff format --check . || failed="$$failed ruff-format"; \
echo '+ lint-imports'; $(VENV)/bin/lint-imports --no-cache --no-logo || failed="$$failed import-linter"; \
echo '+ mypy$(if $(TORCH),, is skipped: it needs torch)'; test -z '$(TORCH)' || $(RUN) mypy || failed="$$failed mypy"; \
test -z "$$failed" || { echo "lint failed:$$failed"; exit 1; }
endef

## test: lint, type checks and the quick tests (ARGS="-k lease" selects, WORKERS=2)
# The checks run beside the tests, which leave some CPU time, and one run shows the failures of both.
test: $(FULL_STAMP)
	@($(CHECKS)) >$(VENV)/lint.log 2>&1 & \
	echo '+ make lint, and pytest -n $(WORKERS) -m "$(MARKERS)" $(ARGS)'; $(PYTEST) -m '$(MARKERS)' $(ARGS); status=$$?; \
	wait $$! || { cat $(VENV)/lint.log; exit 1; }; exit $$status

# These suites wait for real processes much more than the quick one does.
test-slow engines: WORKERS = 4

## test-slow: the slow tests that make test leaves out (same ARGS and WORKERS)
test-slow: $(FULL_STAMP)
	@$(PYTEST) -m 'slow and not long and not engines' $(ARGS)

## lint: ruff check, ruff format --check, import-linter, mypy --strict
lint: $(FULL_STAMP)
	@$(CHECKS)

## format: apply the fixes and formatting of ruff
format: $(FULL_STAMP)
	@$(RUN) ruff check --fix --quiet . ; $(RUN) ruff format .

## docs: write the generated pages and diagrams of the manual
docs: $(FULL_STAMP)
	@$(TOOL) builders.protocol_pages
	@$(TOOL) builders.command_reference docs/commands.md
	@$(TOOL) builders.race_list docs/races.md
	@$(TOOL) builders.defect_pages docs
	@$(TOOL) builders.api_pages
	@$(VENV_PYTHON) tests/tools/release/check_release.py --table

## matrix-sample: record the sampled cells of the matrix after an intended change of behaviour
matrix-sample: $(FULL_STAMP)
	@$(TOOL) tools.matrix_sample

SITE := .venv-site
$(SITE)/.installed: Makefile
	@echo 'Installing MkDocs into $(SITE) ...'
	@test -x $(SITE)/bin/python || '$(PYTHON)' -m venv $(SITE)
	@$(SITE)/bin/python $(PIP) mkdocs==1.6.1 mkdocs-material==9.8.4
	@touch $@

## site: build the manual as a website with search, into out/site; fails on a broken link
site: $(SITE)/.installed
	@NO_MKDOCS_2_WARNING=1 $(SITE)/bin/mkdocs build --config-file docs/site/mkdocs.yml
	@echo 'To read it at http://127.0.0.1:8000: python3 -m http.server --bind 127.0.0.1 --directory out/site'

## check-release: what a release needs beyond CI, in parts; it resumes (ARGS="attack long" selects, ARGS=--help)
check-release:
	@'$(PYTHON)' tests/tools/release/check_release.py $(ARGS)

## clean: remove caches and build output (.venv stays; make test reinstalls into it)
clean:
	@rm -rf build dist src/*.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
	@rm -f $(VENV)/.kvpoll-*
	@find spec statemachine sim runtime reports src tests docs -name __pycache__ -type d -prune -exec rm -rf {} +

define INSTALL_TORCH
	@test -z '$(TORCH)' || echo 'Installing $(TORCH) into $(VENV) (another minute) ...'
	@test -z '$(TORCH)' || $(VENV_PYTHON) $(PIP) '$(TORCH)' || { \
		echo 'torch could not be installed. Fix the pip error above, or leave torch out: make test TORCH=' >&2; exit 1; }
endef

define INSTALL
	@echo 'Installing kvpoll[$(EXTRAS)] into $(VENV) (about a minute the first time) ...'
	@$(VENV_PYTHON) $(PIP) -e '.[$(EXTRAS)]' || { \
		echo 'kvpoll could not be installed. Fix the pip error above and run make again.' >&2; exit 1; }
endef

$(DEMO_STAMP): EXTRAS := sim,proof,reports
$(DEMO_STAMP): $(BUILT_FROM) $(VENV)/pyvenv.cfg
	$(INSTALL)
	@touch '$@'

$(FULL_STAMP): EXTRAS := sim,proof,reports,transitions,ray,test,lint
$(FULL_STAMP): $(BUILT_FROM) $(VENV)/pyvenv.cfg
	$(INSTALL_TORCH)
	$(INSTALL)
	@touch '$(DEMO_STAMP)' '$@'

# Check the interpreter first: a venv that fails halfway leaves a broken directory and a long error.
$(VENV)/pyvenv.cfg:
	@'$(PYTHON)' -c '' 2>/dev/null || { \
		echo "kvpoll needs Python 3.11 or newer, and '$(PYTHON)' does not run: install Python, or name one: make PYTHON=python3.14" >&2; exit 1; }
	@'$(PYTHON)' -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { \
		echo "kvpoll needs Python 3.11 or newer, and '$(PYTHON)' is $$('$(PYTHON)' --version 2>&1): name a newer one: make PYTHON=python3.14" >&2; exit 1; }
	@'$(PYTHON)' -c 'import ensurepip, venv' 2>/dev/null || { \
		echo "'$(PYTHON)' cannot create a virtual environment: install the Debian/Ubuntu package python3-venv (apt install python3-venv)" >&2; exit 1; }
	@echo 'Creating $(VENV) with $(PYTHON) ...'
	@'$(PYTHON)' -m venv --clear $(VENV) || { rm -f '$@'; exit 1; }

include $(INCLUDED)
