# Every load format that runs on a CPU, with equal and with different weights.

.PHONY: test-load-formats
help::
	@echo '  make test-load-formats  real servers of both engines, with each way to load the weights'

$(VLLM)/loaders/.unpacked: | $(VLLM)/.installed
	@$(VLLM)/bin/python $(BESIDE) $(@D) runai-model-streamer humanize
	@touch $@

test-load-formats: $(SGLANG)/.installed $(VLLM)/loaders/.unpacked
	@for engine in $(VLLM) $(SGLANG); do PYTHONWARNINGS=ignore PYTHONPATH='$(abspath $(VLLM))/loaders' \
	    $(ALONE) $$engine/bin/python -P -m pytest tests/engines/test_load_formats.py $(ARGS) || exit 1; done
