# The watcher of stock engines: on real servers, inside the fuzzer, and as a demonstration.

WATCH_TARGETS := watch-vllm test-watch test-watch-vllm test-watch-sglang test-watch-older test-watch-day watch-sweep
.PHONY: $(WATCH_TARGETS)

help-all::
	@echo '  make watch-vllm       two stock vLLM servers on the CPU give a wrong answer, and the watcher names it'
	@echo '  make test-watch       the watcher on stock servers of both engines (or test-watch-vllm, -sglang, -older, -day)'
	@echo '  make watch-sweep      the watcher in the sweep of the fuzzer (WATCH_ON=NixlConnector, mooncake or nixl; resumes)'

WITH_NIXL = UCX_MODULES=^ib $(call ON_VLLM,$(VLLM_NEWEST)):'$(abspath $(VLLM))/nixl'
WATCH_VLLM = $(WITH_NIXL) $(ALONE) $(VLLM)/bin/python -P
WATCH_SGLANG = $(call ON_SGLANG,$(SGLANG_NEWEST)) $(ALONE) $(SGLANG)/bin/python -P

watch-vllm: $(NEWEST_VLLM_UNPACKED) $(VLLM)/nixl/.unpacked
	@$(WATCH_VLLM) -m tools.watch.demo out/watch-vllm

test-watch: test-watch-vllm test-watch-sglang test-watch-older test-watch-day

test-watch-vllm: $(NEWEST_VLLM_UNPACKED) $(VLLM)/nixl/.unpacked
	@$(WATCH_VLLM) -m pytest tests/engines/watch/test_on_vllm.py $(ARGS)

test-watch-sglang: $(NEWEST_SGLANG_UNPACKED)
	@$(WATCH_SGLANG) -m pytest tests/engines/watch/test_on_sglang.py $(ARGS)

test-watch-older: $(DAY_NEEDS)
	@for engine in vllm sglang; do \
	    UCX_MODULES=^ib $(call IN_DAY,$$engine) -m pytest tests/engines/watch/test_on_$$engine.py $(ARGS) || exit 1; done

# The day's servers inherit KVPOLL_WATCH from their fork server, so this test needs a process of its own.
test-watch-day: $(DAY_NEEDS)
	@for engine in $(DAY_OF); do $(call IN_DAY,$$engine) -m pytest -s tests/engines/watch/test_day.py $(ARGS) || exit 1; done

WATCH_ON ?= NixlConnector mooncake nixl
WATCH_OUT = out/watch-sweep/$(shell git rev-parse --short HEAD)
watch-sweep: $(WATCH_ON:%=watch-sweep-%)

watch-sweep-%: $(FULL_STAMP) $(NEWEST_VLLM_UNPACKED) $(NEWEST_SGLANG_UNPACKED)
	@mkdir -p $(WATCH_OUT)
	@PYTHONHASHSEED=0 $(if $(filter NixlConnector,$*),$(WATCH_VLLM),$(WATCH_SGLANG)) \
	    -m tools.watch.fuzzed $* $(WATCH_OUT)/$* $(ARGS) 2>$(WATCH_OUT)/$*.log
	@$(TOOL) tools.watch.score $(WATCH_OUT)/$*
