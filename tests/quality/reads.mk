.PHONY: read-guards test-doctor
help-all::
	@echo '  make read-guards      explore the read path and its mutants, also with two faults (3 minutes)'
	@echo '  make test-doctor      kvpoll doctor --hosts between two namespaces, in every tested set-up'

read-guards: $(FULL_STAMP)
	@TWO_FAULTS=1 $(RUN) pytest -m '' tests/quality/test_read_guards.py tests/quality/test_proof_guards.py $(ARGS)

test-doctor:
	@$(MAKE) engines ARGS='-k test_qualification'
