# Every load format that runs on a CPU, with equal and with different weights.

.PHONY: test-load-formats test-load-formats-vllm test-load-formats-sglang
help-all::
	@echo '  make test-load-formats  real servers of both engines, with each way to load the weights'

$(VLLM)/loaders/.unpacked: | $(VLLM)/.installed
	@$(VLLM)/bin/python $(BESIDE) $(@D) runai-model-streamer humanize
	@touch $@

test-load-formats: test-load-formats-vllm test-load-formats-sglang

test-load-formats-vllm test-load-formats-sglang: test-load-formats-%: .venv-%/.installed $(VLLM)/loaders/.unpacked
	@PYTHONWARNINGS=ignore PYTHONPATH='$(abspath $(VLLM))/loaders' \
	    $(ALONE) .venv-$*/bin/python -P -m pytest tests/engines/both/test_load_formats.py $(ARGS)
