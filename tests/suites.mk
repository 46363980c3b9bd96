# The suites and measurements that need no engine.

# transformers has a folder of its own: inside the environment, it would change what mypy and the tests see.
TRANSFORMERS := $(VENV)/transformers-5.27.1
$(TRANSFORMERS)/.unpacked: | $(DEMO_STAMP)
	$(INSTALL_TORCH)
	@echo 'Installing transformers into $(@D) ...'
	@$(VENV_PYTHON) $(PIP) --no-compile --upgrade --target $(@D) $(subst -,==,$(notdir $(@D))) psutil
	@touch $@

##@ Try it
## example: prefill and decode on transformers, on the CPU (MODEL= names another model or a folder)
example: $(DEMO_STAMP) $(TRANSFORMERS)/.unpacked
	@PYTHONPATH='$(abspath $(TRANSFORMERS))' HF_HUB_DISABLE_PROGRESS_BARS=1 $(VENV_PYTHON) -u examples/transformers_serving/demo.py $(if $(MODEL),'$(MODEL)')

##@ Search for bugs
## test-long: the searches over many seeds, which CI leaves out
test-long: $(FULL_STAMP)
	@$(PYTEST) -m 'slow and long and not engines' $(ARGS)

## generated: a new sample of generated scenarios, swarm seeds and histories (ARGS="--share 1" runs all)
generated: $(FULL_STAMP)
	@$(TOOL) tools.generated $(ARGS)

## identity: 6,000 scenarios with a room on two replicas or sent twice
identity: $(FULL_STAMP)
	@$(TOOL) tools.identity.search $(ARGS)

## identity-released: the same with the ranks of 0.9.0, whose faults it must find
identity-released: $(FULL_STAMP)
	@$(TOOL) tools.identity.search --ranks 0.9.0 $(ARGS)

## contacts: 200 seeds of first contacts, names and restarts on real endpoints (ARGS="20 --paths shm")
contacts: $(FULL_STAMP)
	@$(TOOL) tools.contacts.search $(ARGS)

## contacts-released: 60 of those seeds on 0.10.0, whose faults they must find
contacts-released: $(FULL_STAMP)
	@$(TOOL) tools.contacts.search --released $(or $(ARGS),60)

## differential: compare generated scenarios in the simulator and on real endpoints (SEEDS="0 20", ten minutes)
# Not run as a script, which every process of every cluster would import again.
SEEDS ?= 0 20
differential: $(FULL_STAMP)
	@$(WITH_TESTS) $(VENV_PYTHON) -P -c 'import sys; from tools import differential; sys.exit(differential.main(*sys.argv[1:]))' $(SEEDS) $(ARGS)

## threads: 500 seeds of forced thread switches in two endpoints (THREAD_SEEDS=17:18 selects)
THREAD_SEEDS ?= 0:500
threads: $(FULL_STAMP)
	@THREAD_SEEDS=$(THREAD_SEEDS) $(PYTEST) tests/unit/runtime/endpoint/test_endpoint_threads.py $(ARGS)

## delays: quick and slow tests with random thread delays (DELAY_S=0.3, OF=engines)
OF ?= test
DELAY_S ?= 0.1
delays: $(FULL_STAMP)
	@$(CC) -O2 -U_FORTIFY_SOURCE -shared -fPIC tests/system/soak/delays.c -o $(VENV)/delays.so -lm
	@DELAY_S=$(DELAY_S) LD_PRELOAD='$(abspath $(VENV)/delays.so)' $(MAKE_LATER) $(OF) MARKERS='not engines and not long'

## attack: rerun the attacks that once broke the runtime (ARGS="d12 d21" selects)
# One attack listens on all interfaces: see ALONE.
attack: $(FULL_STAMP)
	@$(WITH_TESTS) $(ALONE) $(RUN) system.attack.attack $(ARGS)

## soak: 100,000 requests through real processes under faults (ARGS="--requests 5000")
soak: $(FULL_STAMP)
	@$(TOOL) system.soak.soak $(ARGS)

## test-pythons: the wheel in Python 3.11 to 3.15 from conda-forge (needs micromamba; PYTHONS=3.14 selects)
test-pythons: $(FULL_STAMP)
	@$(TOOL) tools.pythons.check_pythons $(PYTHONS)

##@ Check the checkers
## mutants: measure how many chosen and random bugs the checks catch
mutants: $(FULL_STAMP)
	@$(RUN) pytest -q -s tests/verification/test_mutants.py
	@OPENBLAS_NUM_THREADS=1 $(TOOL) tools.mutation.sample $(ARGS)

## proof-mutants: explore each mutant of the sender and receiver that the proof accepts
proof-mutants: $(FULL_STAMP)
	@$(TOOL) tools.mutation.proof_mutants

## read-guards: explore the read path and its mutants, also with two faults (3 minutes)
read-guards: $(FULL_STAMP)
	@TWO_FAULTS=1 $(RUN) pytest -m '' tests/verification/test_read_guards.py tests/verification/test_path_check_guards.py $(ARGS)

## scripted: run all scripted simulations, of which make test runs a seventh
scripted: $(FULL_STAMP)
	@ALL_SCRIPTS=1 $(RUN) pytest tests/verification/test_scripted.py $(ARGS)

## verdicts: compare the verdicts of the simulator, the explorer and the proof (ARGS selects scenarios)
verdicts: $(FULL_STAMP)
	@$(TOOL) tools.verdicts $(ARGS)

## reductions: compare the verdicts of the explorer with and without its reductions (ARGS selects cases)
reductions: $(FULL_STAMP)
	@$(TOOL) tools.unreduced $(ARGS)

## tlc: check a pair of ranks with TLC and compare with the explorer (ARGS="sglang-0.5.23")
tlc: $(FULL_STAMP)
	@$(TOOL) tools.tlc.tlc $(ARGS)

##@ Write results
## figures: draw every race before and after its fix, into reports/results/figures (needs chromium)
figures: $(FULL_STAMP)
	@$(TOOL) builders.race_figures reports/results/figures
	@$(TOOL) builders.up_picture reports/results/figures
	@$(RUN) kvpoll view sglang-24772 --out out/race.html
	@$(TOOL) builders.screenshot out/race.html reports/results/figures/view.png

## matrix: check every invariant under every profile, into reports/results/matrix.md (an hour of CPU time)
matrix: $(FULL_STAMP)
	@$(TOOL) builders.matrix_page reports/results $(ARGS)

## check-matrix: compare that page with the code
check-matrix: $(FULL_STAMP)
	@$(RUN) pytest tests/verification/test_matrix.py

## bench: benchmark kvpoll against other tools (ARGS="steps" selects parts)
bench: $(FULL_STAMP)
	@$(VENV)/bin/kvpoll bench $(ARGS)
