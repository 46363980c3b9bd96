.PHONY: read-guards test-doctor
help-all::
	@echo '  make read-guards      explore the read path and its mutants, also with two faults (3 minutes)'
	@echo '  make test-doctor      kvpoll doctor --hosts between two namespaces, in every tested set-up'

read-guards: $(FULL_STAMP)
	@TWO_FAULTS=1 $(RUN) pytest -m '' tests/verification/test_read_guards.py tests/verification/test_path_check_guards.py $(ARGS)

test-doctor:
	@$(MAKE) engines ARGS='-k test_qualification'
