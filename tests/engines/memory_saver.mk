# SGLang's memory saver over each transport. The releases differ in what happens to a request meanwhile.

.PHONY: test-memory-saver
help-all::
	@echo '  make test-memory-saver  real SGLang servers release their memory and resume, over each transport'

MEMORY_SAVER_TESTS = $(ALONE) $(SGLANG)/bin/python -P -m pytest tests/engines/sglang/test_memory_saver.py $(ARGS)
test-memory-saver: $(NEWEST_SGLANG_UNPACKED)
	@PYTHONWARNINGS=ignore $(MEMORY_SAVER_TESTS)
	@$(call ON_SGLANG,$(SGLANG_NEWEST)) $(MEMORY_SAVER_TESTS)
