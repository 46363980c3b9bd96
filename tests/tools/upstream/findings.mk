# The evidence for the fuzzer's findings, and the measurements of its file of known findings.

.PHONY: confirm-findings confirm-race sweep-vllm sweep-sglang fuzz-gate test-mori
FOUND_IN := $(VLLM)/releases/0.36.0/.unpacked $(SGLANG)/releases/1.0.1/.unpacked
CONFIRM_ON ?= vllm sglang
GATE_ON ?= vllm sglang

help-all::
	@echo '  make confirm-findings show the findings of the fuzzer on real servers, beside a single server and kvpoll'
	@echo '  make confirm-race     show a race of SGLang that the fuzzer has found, with real threads'
	@echo '  make sweep-vllm       play the whole sweep of the fuzzer on the connector of kvpoll (or sweep-sglang)'
	@echo '  make fuzz-gate        measure what a file of known findings hides, and what it reports again'
	@echo '  make test-mori        compare the stand-in for mori with its released wheel'

confirm-findings: $(CONFIRM_ON:%=confirm-findings-%)

confirm-findings-vllm: $(firstword $(FOUND_IN)) $(VLLM)/nixl/.unpacked
	@$(call ON_VLLM,0.36.0):'$(abspath $(VLLM))/nixl' \
	    $(ALONE) $(VLLM)/bin/python -P -m tools.confirm vllm reports/results/fuzz/confirmed.json $(ARGS)

confirm-findings-sglang: $(lastword $(FOUND_IN))
	@$(call ON_SGLANG,1.0.1) \
	    $(ALONE) $(SGLANG)/bin/python -P -m tools.confirm sglang reports/results/fuzz/confirmed.json $(ARGS)

confirm-race: $(lastword $(FOUND_IN))
	@$(call ON_SGLANG,1.0.1) $(ALONE) $(SGLANG)/bin/python -P -m pytest tests/system/upstream/real_threads.py

SWEEP_OWN = -P -m kvpoll fuzz --sweep --no-coverage --out out/$@ $(or $(ARGS),--jobs 2)

sweep-vllm: $(NEWEST_VLLM_UNPACKED)
	@PYTHONHASHSEED=0 $(call ON_VLLM,$(VLLM_NEWEST)) $(VLLM)/bin/python $(SWEEP_OWN) KvpollConnector

sweep-sglang: $(NEWEST_SGLANG_UNPACKED)
	@PYTHONHASHSEED=0 $(call ON_SGLANG,$(SGLANG_NEWEST)) $(SGLANG)/bin/python $(SWEEP_OWN) kvpoll

fuzz-gate: $(GATE_ON:%=fuzz-gate-%)

# Writes a file of known findings, runs the gate with other jobs and another order of sets, and plants regressions.
# $(1): the engine's Python, with its variables. $(2): the backend. SWEEP='--cases 300' shortens the sweep.
define MEASURE_GATE
mkdir -p out && rm -f out/known-$(2).json
PYTHONHASHSEED=0 $(1) -P -m kvpoll fuzz $(2) --sweep $(SWEEP) --out out/gate --known out/known-$(2).json --update-known
PYTHONHASHSEED=1 $(1) -P -m kvpoll fuzz $(2) --sweep $(SWEEP) --out out/gate --known out/known-$(2).json --jobs 2
PYTHONHASHSEED=0 $(1) -P -m tools.upstream.gate $(2) out/known-$(2).json $(ARGS)
endef

fuzz-gate-vllm: $(firstword $(FOUND_IN))
	@$(call MEASURE_GATE,$(call ON_VLLM,0.36.0) $(VLLM)/bin/python,NixlConnector)

fuzz-gate-sglang: $(lastword $(FOUND_IN))
	@$(call MEASURE_GATE,$(call ON_SGLANG,1.0.1) $(SGLANG)/bin/python,mooncake)

test-mori: $(FULL_STAMP)
	@$(VENV_PYTHON) -m pip download -qq --disable-pip-version-check --no-deps --only-binary :all: \
	    --python-version 3.12 --platform manylinux_2_39_x86_64 -d $(VENV)/mori amd-mori==1.2.4
	@MORI_WHEELS=$(VENV)/mori $(RUN) pytest tests/system/upstream/mori_source.py
