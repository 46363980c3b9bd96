# `make help` lists the main targets, and `make help-all` the others too.
# Everything is installed into .venv, which PYTHON creates (3.11 or newer).
#
# Stamp files in .venv record what is installed, so a second call starts at once and a changed pyproject.toml
# triggers a reinstall. Their names contain a checksum of this directory's path: a checkout that was copied or moved
# with its .venv reinstalls itself, and does not run the code it was copied from.

PYTHON ?= python3
# One more worker than a small machine has cores, because some tests wait for real processes.
WORKERS ?= 3
# Installed first, so that no other package picks the version. Without a GPU, avoid gigabytes of CUDA packages by
# pointing pip at the index of CPU builds, or set TORCH= to leave torch out and skip its tests.
TORCH ?= torch==2.13.0
ARGS ?=
# The pytest markers that `make test` selects. `make test-slow`, `test-long` and `engines` run all other tests.
MARKERS ?= not engines and not slow
OF ?= test
DELAY_S ?= 0.1

VENV := .venv
VENV_PYTHON := $(VENV)/bin/python
HERE := $(shell pwd | cksum | cut -d' ' -f1)
DEMO_STAMP := $(VENV)/.kvpoll-demo-$(HERE)
FULL_STAMP := $(VENV)/.kvpoll-full-$(HERE)
BUILT_FROM := pyproject.toml setup.py Makefile $(wildcard runtime/transports/plans/*.[ch] sim/explorer/*.c)

# -P keeps this directory off sys.path; otherwise spec, sim and the others could be imported under a second name.
RUN := $(VENV_PYTHON) -P -m
# Runs a module of docs/builders, which is not installed.
BUILD := PYTHONPATH=docs:tests $(RUN)
# The tools are packages below tests/. Those that write a page also import from docs/builders.
WITH_TESTS := PYTHONPATH='$(abspath tests):$(abspath docs)'
TOOL := $(WITH_TESTS) $(RUN)
PYTEST = $(RUN) pytest -n $(WORKERS) --dist worksteal

# Some container images set this. Each of the hundreds of processes that the tests start would recompile kvpoll.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help help-all demo example test test-slow test-long check-release test-pythons lint format bench attack soak delays threads differential figures docs matrix check-matrix matrix-sample mutants proof-mutants scripted generated identity identity-released reductions verdicts tlc clean site

help:
	@echo 'Develop:'
	@echo '  make demo             install what the demo needs and run it'
	@echo '  make test             lint, type checks and the quick tests (ARGS="-k lease" selects, WORKERS=2)'
	@echo '  make test-slow        the slow tests that make test leaves out (same ARGS and WORKERS)'
	@echo '  make lint             ruff check, ruff format --check, import-linter, mypy --strict'
	@echo '  make format           apply the fixes and formatting of ruff'
	@echo '  make docs             write the generated pages and diagrams of the manual'
	@echo '  make site             build the manual as a website with search, into out/site; fails on a broken link'
	@echo '  make matrix-sample    record the sampled cells of the matrix after an intended change of behaviour'
	@echo '  make check-release    what a release needs beyond CI, in parts; it resumes (ARGS="attack long" selects, ARGS=--help)'
	@echo '  make clean            remove caches and build output (.venv stays; make test reinstalls into it)'
	@echo
	@echo 'make help-all also lists the demos with real engines, the other suites and the measurements.'

help-all:: help
	@echo
	@echo 'Try it:'
	@echo '  make example          prefill and decode on transformers, on the CPU (MODEL= names another model or a folder)'
	@echo '  make serve-vllm       serve with two vLLM servers on the CPU through kvpoll, and kill one'
	@echo '  make serve-sglang     the same with two SGLang servers'
	@echo
	@echo 'Test with real engines and transports:'
	@echo '  make test-pythons     the wheel in Python 3.11 to 3.14 from conda-forge (needs micromamba; PYTHONS=3.14 selects)'
	@echo '  make engines          the tests that need the real SGLang, Mooncake or NIXL, in .venv-sglang'
	@echo '  make test-vllm        test the vLLM adapter with real servers'
	@echo '  make test-sglang      test the SGLang adapter with real servers'
	@echo '  make test-deployments every supported deployment of both engines, on real servers'
	@echo '  make test-day         the short episodes of an ordinary day, beside the built-in connectors (DAY_OF=vllm selects)'
	@echo '  make test-isolation   both engines with a nearly full pool, a sick and a healthy peer, over each transport'
	@echo '  make test-newest      real servers on the other supported releases (VLLM_RELEASES=0.35.0 SGLANG_RELEASES= selects)'
	@echo '  make check-newest     the newest wheels: the startup check and a pair of servers of each engine, and the fence on NIXL and Mooncake'
	@echo '  make test-dynamo      both engines behind Dynamo, with the commands of docs/dynamo.md'
	@echo '  make test-rdma        NIXL and Mooncake over Soft-RoCE in a QEMU guest (RDMA_DEVICES=mlx5_0,mlx5_1 uses real NICs)'
	@echo '  make test-gpu         check and time every transport on a GPU, with the torch of PYTHON'
	@echo
	@echo 'Search for bugs:'
	@echo '  make test-long        the searches over many seeds, which CI leaves out'
	@echo '  make generated        2,000 generated scenarios and 2,000 swarm seeds as each adapter (ARGS="--first-seed 5000")'
	@echo '  make identity         6,000 scenarios with a room on two replicas or sent twice; identity-released has the ranks of 0.9.0'
	@echo '  make differential     compare generated scenarios in the simulator and on real endpoints (SEEDS="0 20", ten minutes)'
	@echo '  make threads          500 seeds of forced thread switches in two endpoints (THREAD_SEEDS=17:18 selects)'
	@echo '  make delays           quick and slow tests with random thread delays (DELAY_S=0.3, OF=engines)'
	@echo '  make attack           rerun the attacks that once broke the runtime (ARGS="d12 d21" selects)'
	@echo '  make soak             100,000 requests through real processes under faults (ARGS="--requests 5000")'
	@echo '  make soak-hosts       10,000 requests and 50 faults between two hosts, over tcp, NIXL and Mooncake'
	@echo
	@echo 'Check the checkers:'
	@echo '  make mutants          measure how many chosen and random bugs the checks catch'
	@echo '  make proof-mutants    explore each mutant of the sender and receiver that the proof accepts'
	@echo '  make scripted         run all scripted simulations, of which make test runs a seventh'
	@echo '  make verdicts         compare the verdicts of the simulator, the explorer and the proof (ARGS selects scenarios)'
	@echo '  make reductions       compare the verdicts of the explorer with and without its reductions (ARGS selects cases)'
	@echo '  make tlc              check a pair of ranks with TLC and compare with the explorer (ARGS="sglang-0.5.23")'
	@echo '  make sameness         the branches of statemachine/ that only real engines execute, into reports/results/sameness.md (an hour)'
	@echo '  make recall           fuzz for fixed bugs of both engines, into reports/results/recall.md (hours; ARGS="7 vllm": seed, selection)'
	@echo '  make upstream         fuzz five races in the SGLang releases that had them, into reports/results/upstream.md (test-upstream: one race)'
	@echo '  make log-messages     check the log messages that kvpoll list races knows against the sources of both engines'
	@echo
	@echo 'Write results:'
	@echo '  make figures          draw every race before and after its fix, into reports/results/figures (needs chromium)'
	@echo '  make matrix           check every invariant under every profile, into reports/results/matrix.md (an hour of CPU time)'
	@echo '  make bench            benchmark kvpoll against other tools (ARGS="steps" selects parts)'
	@echo '  make incidents        every incident on both engines, with kvpoll and built-in connectors (over an hour)'
	@echo '  make day              an ordinary day on both engines, beside the built-in connectors, into reports/results/day.md'
	@echo '  make backends         the backend conformance suite on kvpoll, Mooncake and NIXL, into reports/results/backends.md'
	@echo
	@echo 'PYTHON=python3.12 creates .venv with that interpreter instead of python3'

demo: $(DEMO_STAMP)
	@$(VENV)/bin/kvpoll demo

# transformers has a folder of its own: inside the environment, it would change what mypy and the tests see.
TRANSFORMERS := $(VENV)/transformers-5.23.0
$(TRANSFORMERS)/.unpacked: | $(DEMO_STAMP)
	$(INSTALL_TORCH)
	@echo 'Installing transformers into $(@D) ...'
	@$(VENV_PYTHON) -m pip install -qq --disable-pip-version-check --no-compile --upgrade --target $(@D) $(subst -,==,$(notdir $(@D))) psutil
	@touch $@

example: $(DEMO_STAMP) $(TRANSFORMERS)/.unpacked
	@PYTHONPATH='$(abspath $(TRANSFORMERS))' HF_HUB_DISABLE_PROGRESS_BARS=1 $(VENV_PYTHON) -u examples/transformers_serving/demo.py $(if $(MODEL),'$(MODEL)')

bench: $(FULL_STAMP)
	@$(VENV)/bin/kvpoll bench $(ARGS)

# One attack listens on all interfaces: see ALONE.
attack: $(FULL_STAMP)
	@$(WITH_TESTS) $(ALONE) $(RUN) system.attack.attack $(ARGS)

soak: $(FULL_STAMP)
	@$(TOOL) system.soak.soak $(ARGS)

delays: $(FULL_STAMP)
	@$(CC) -O2 -U_FORTIFY_SOURCE -shared -fPIC tests/system/soak/delays.c -o $(VENV)/delays.so -lm
	@DELAY_S=$(DELAY_S) LD_PRELOAD='$(abspath $(VENV)/delays.so)' $(MAKE) --no-print-directory $(OF) MARKERS='not engines and not long'

THREAD_SEEDS ?= 0:500
threads: $(FULL_STAMP)
	@THREAD_SEEDS=$(THREAD_SEEDS) $(PYTEST) tests/unit/runtime/endpoint/test_endpoint_threads.py $(ARGS)

# Not run as a script, which every process of every cluster would import again.
SEEDS ?= 0 20
differential: $(FULL_STAMP)
	@$(WITH_TESTS) $(VENV_PYTHON) -P -c 'import sys; from tools import differential; sys.exit(differential.main(*sys.argv[1:]))' $(SEEDS) $(ARGS)

figures: $(FULL_STAMP)
	@$(BUILD) builders.race_figures reports/results/figures
	@$(BUILD) builders.up_picture reports/results/figures
	@$(RUN) kvpoll view sglang-24772 --out out/race.html
	@$(BUILD) builders.screenshot out/race.html reports/results/figures/view.png

docs: $(FULL_STAMP)
	@$(BUILD) builders.protocol_pages
	@$(BUILD) builders.command_reference docs/commands.md
	@$(BUILD) builders.race_list docs/races.md
	@$(BUILD) builders.defect_pages docs
	@$(BUILD) builders.api_pages
	@$(VENV_PYTHON) tests/tools/release/check_release.py --table

matrix: $(FULL_STAMP)
	@$(BUILD) builders.matrix_page reports/results $(ARGS)

check-matrix: $(FULL_STAMP)
	@$(RUN) pytest tests/verification/test_matrix.py

matrix-sample: $(FULL_STAMP)
	@$(TOOL) tools.matrix_sample

mutants: $(FULL_STAMP)
	@$(RUN) pytest -q -s tests/verification/test_mutants.py
	@OPENBLAS_NUM_THREADS=1 $(TOOL) tools.mutation.sample $(ARGS)

proof-mutants: $(FULL_STAMP)
	@$(TOOL) tools.mutation.proof_mutants

scripted: $(FULL_STAMP)
	@ALL_SCRIPTS=1 $(RUN) pytest tests/verification/test_scripted.py $(ARGS)

generated: $(FULL_STAMP)
	@$(TOOL) tools.generated $(ARGS)

identity: $(FULL_STAMP)
	@$(TOOL) tools.identity.search $(ARGS)

identity-released: $(FULL_STAMP)
	@$(TOOL) tools.identity.search --ranks 0.9.0 $(ARGS)

verdicts: $(FULL_STAMP)
	@$(TOOL) tools.verdicts $(ARGS)

reductions: $(FULL_STAMP)
	@$(TOOL) tools.unreduced $(ARGS)

tlc: $(FULL_STAMP)
	@$(TOOL) tools.tlc.tlc $(ARGS)

test-pythons: $(FULL_STAMP)
	@$(TOOL) tools.pythons.check_pythons $(PYTHONS)

SITE := .venv-site
$(SITE)/.installed: Makefile
	@echo 'Installing MkDocs into $(SITE) ...'
	@test -x $(SITE)/bin/python || '$(PYTHON)' -m venv $(SITE)
	@$(SITE)/bin/python -m pip install -qq --disable-pip-version-check mkdocs==1.6.1 mkdocs-material==9.8.3
	@touch $@

site: $(SITE)/.installed
	@NO_MKDOCS_2_WARNING=1 $(SITE)/bin/mkdocs build --config-file docs/site/mkdocs.yml
	@echo 'To read it at http://127.0.0.1:8000: python3 -m http.server --bind 127.0.0.1 --directory out/site'

# Mooncake and NIXL listen on all interfaces, so their tests run in a network namespace that has only loopback. Mooncake needs
# libibverbs1 (Debian: with libnl-3-200 and libnl-route-3-200).
ALONE := unshare -rn sh -ec 'ip link set lo up; exec "$$@"' -

include tests/engines/engines.mk $(filter-out tests/engines/engines.mk,$(wildcard tests/*/*.mk tests/*/*/*.mk))

# Every check runs even if an earlier one has failed.
define CHECKS
failed=''; \
echo '+ ruff check .'; $(RUN) ruff check . || failed="$$failed ruff-check"; \
echo '+ ruff format --check .'; $(RUN) ruff format --check . || failed="$$failed ruff-format"; \
echo '+ lint-imports'; $(VENV)/bin/lint-imports --no-cache --no-logo || failed="$$failed import-linter"; \
echo '+ mypy'; $(RUN) mypy || failed="$$failed mypy"; \
test -z "$$failed" || { echo "lint failed:$$failed"; exit 1; }
endef

# The checks run beside the tests, which leave some CPU time, and one run shows the failures of both.
test: $(FULL_STAMP)
	@($(CHECKS)) >$(VENV)/lint.log 2>&1 & \
	echo '+ make lint, and pytest -n $(WORKERS) -m "$(MARKERS)" $(ARGS)'; $(PYTEST) -m '$(MARKERS)' $(ARGS); status=$$?; \
	wait $$! || { cat $(VENV)/lint.log; exit 1; }; exit $$status

# These suites wait for real processes much more than the quick one does.
test-slow engines: WORKERS = 4

test-slow: $(FULL_STAMP)
	@$(PYTEST) -m 'slow and not long and not engines' $(ARGS)

test-long: $(FULL_STAMP)
	@$(PYTEST) -m 'slow and long and not engines' $(ARGS)

check-release:
	@'$(PYTHON)' tests/tools/release/check_release.py $(ARGS)

lint: $(FULL_STAMP)
	@$(CHECKS)

format: $(FULL_STAMP)
	@$(RUN) ruff check --fix --quiet . ; $(RUN) ruff format .

clean:
	@rm -rf build dist src/*.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
	@rm -f $(VENV)/.kvpoll-*
	@find spec statemachine sim runtime reports src tests docs -name __pycache__ -type d -prune -exec rm -rf {} +

# Each install is tried three times, because package indexes are sometimes briefly unavailable.
define INSTALL_TORCH
	@test -z '$(TORCH)' || echo 'Installing $(TORCH) into $(VENV) (another minute) ...'
	@for attempt in 1 2 3; do \
		test -z '$(TORCH)' || $(VENV_PYTHON) -m pip install -qq --disable-pip-version-check '$(TORCH)' && exit 0; \
		echo "pip failed (attempt $$attempt of 3)" >&2; sleep $$attempt; \
	done; \
	echo 'torch could not be installed. Fix the pip error above, or leave torch out: make test TORCH=' >&2; exit 1
endef

define INSTALL
	@echo 'Installing kvpoll[$(EXTRAS)] into $(VENV) (about a minute the first time) ...'
	@for attempt in 1 2 3; do \
		$(VENV_PYTHON) -m pip install -qq --disable-pip-version-check -e '.[$(EXTRAS)]' && exit 0; \
		echo "pip failed (attempt $$attempt of 3)" >&2; sleep $$attempt; \
	done; \
	echo 'kvpoll could not be installed. Fix the pip error above and run make again.' >&2; exit 1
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
		echo "kvpoll needs Python 3.11 or newer, and '$(PYTHON)' does not run: install Python, or name one: make PYTHON=python3.12" >&2; exit 1; }
	@'$(PYTHON)' -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { \
		echo "kvpoll needs Python 3.11 or newer, and '$(PYTHON)' is $$('$(PYTHON)' --version 2>&1): name a newer one: make PYTHON=python3.12" >&2; exit 1; }
	@'$(PYTHON)' -c 'import ensurepip, venv' 2>/dev/null || { \
		echo "'$(PYTHON)' cannot create a virtual environment: install the Debian/Ubuntu package python3-venv (apt install python3-venv)" >&2; exit 1; }
	@echo 'Creating $(VENV) with $(PYTHON) ...'
	@'$(PYTHON)' -m venv --clear $(VENV) || { rm -f '$@'; exit 1; }
