# The fuzzer on connectors that are no part of vLLM, through its public API alone.

.PHONY: fuzz-lmcache fuzz-pegaflow
help-all::
	@echo '  make fuzz-lmcache     fuzz LMCache as examples/own_connector declares it, into out/lmcache (ARGS="--budget 600")'
	@echo '  make fuzz-pegaflow    the same for PegaFlow, into out/pegaflow'

$(VLLM)/lmcache/.unpacked: | $(VLLM)/.installed
	@echo 'Unpacking LMCache into $(@D) ...'
	@$(VLLM)/bin/python $(BESIDE) $(@D) lmcache==0.5.7.post1 aiofile caio aiofiles nvtx redis
	@touch $@

$(VLLM)/pegaflow/.unpacked: | $(VLLM)/.installed
	@echo 'Unpacking PegaFlow into $(@D) ...'
	@$(VLLM)/bin/python $(BESIDE) $(@D) pegaflow-llm==0.25.1
	@touch $@

fuzz-lmcache: DECLARED = LMCache
fuzz-pegaflow: DECLARED = PegaFlow

# Status 1 means that there are findings.
fuzz-lmcache fuzz-pegaflow: fuzz-%: $(VLLM)/%/.unpacked
	@PYTHONHASHSEED=0 PYTHONPATH='$(abspath $(<D))' $(VLLM)/bin/python -P -m kvpoll fuzz examples/own_connector/declared_$*.py:$(DECLARED) \
		--out out/$* $(or $(ARGS),--budget 180) || test $$? = 1
