.PHONY: read-guards
help::
	@echo '  make read-guards      explore the read path and its mutants, also with two faults (3 minutes)'

read-guards: $(FULL_STAMP)
	@TWO_FAULTS=1 $(RUN) pytest -m '' tests/quality/test_read_guards.py $(ARGS)
