# The fuzzer on a connector that is no part of vLLM, through its public API alone.

.PHONY: fuzz-lmcache
help::
	@echo '  make fuzz-lmcache     fuzz LMCache as examples/own_connector declares it, into out/lmcache (ARGS="--budget 600")'

$(VLLM)/lmcache/.unpacked: | $(VLLM)/.installed
	@echo 'Unpacking LMCache into $(@D) ...'
	@$(VLLM)/bin/python $(BESIDE) $(@D) lmcache==0.5.7.post1 aiofile caio aiofiles nvtx redis
	@touch $@

# Status 1 means that there are findings, which this release has.
fuzz-lmcache: $(VLLM)/lmcache/.unpacked
	@PYTHONHASHSEED=0 PYTHONPATH='$(abspath $(<D))' $(VLLM)/bin/python -P -m kvpoll fuzz examples/own_connector/declared_lmcache.py:LMCache \
		--out out/lmcache $(or $(ARGS),--budget 180) || test $$? = 1
