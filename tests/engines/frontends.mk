# The newest release of each engine behind its Rust frontend.

.PHONY: test-frontends test-frontends-vllm test-frontends-sglang rust-incidents-vllm rust-incidents-sglang
help-all::
	@echo '  make test-frontends   both engines behind their Rust frontends: ordinary requests, DP, mixed pairs and the incidents'

test-frontends: test-frontends-vllm test-frontends-sglang rust-incidents-vllm rust-incidents-sglang

IN_NEWEST_VLLM = $(call ON_VLLM,$(VLLM_NEWEST)):'$(abspath $(VLLM))/dynamo' $(ALONE) $(VLLM)/bin/python -P
IN_NEWEST_SGLANG = $(call ON_SGLANG,$(SGLANG_NEWEST)) $(ALONE) $(SGLANG)/bin/python -P

test-frontends-vllm: $(NEWEST_VLLM_UNPACKED) $(VLLM)/dynamo/.unpacked $(SGLANG)/.deployments
	@$(IN_NEWEST_VLLM) -m pytest tests/engines/vllm/test_rust_frontend.py tests/engines/frontends $(ARGS)

test-frontends-sglang: $(NEWEST_SGLANG_UNPACKED) $(SGLANG)/.deployments
	@$(IN_NEWEST_SGLANG) -m pytest tests/engines/frontends $(ARGS)

# These fail if an incident has a problem. ARGS names incidents.
rust-incidents-vllm: $(NEWEST_VLLM_UNPACKED)
	@$(IN_NEWEST_VLLM) -m tools.incidents --behind-rust vllm $(ARGS)

rust-incidents-sglang: $(NEWEST_SGLANG_UNPACKED)
	@$(IN_NEWEST_SGLANG) -m tools.incidents --behind-rust sglang $(ARGS)
