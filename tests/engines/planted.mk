# Searches of the fuzzer for mistakes that are planted in the transformers example and in vLLM's cache connectors.

.PHONY: test-planted
help-all::
	@echo '  make test-planted     fuzz the transformers example and the cache connectors, with planted mistakes'

test-planted: $(FULL_STAMP) $(TRANSFORMERS)/.unpacked $(NEWEST_VLLM_UNPACKED)
	@PYTHONPATH='$(abspath $(TRANSFORMERS))' $(RUN) pytest tests/engines/transformers/test_example_search.py $(ARGS)
	@$(call ON_VLLM,$(VLLM_NEWEST)) $(VLLM)/bin/python -P -m pytest -s tests/engines/vllm/planted/test_cache_connectors.py $(ARGS)
