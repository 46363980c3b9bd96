# NIXL's backend LIBFABRIC over libfabric's provider tcp. The Makefile includes this file.

.PHONY: test-libfabric
LIBFABRIC := $(abspath $(VENV))/libfabric
CONDA ?= $(firstword $(foreach each,micromamba mamba conda,$(shell command -v $(each))))

$(LIBFABRIC)/.installed: | $(VENV)/pyvenv.cfg
	@test -n '$(CONDA)' || { echo 'libfabric comes from conda-forge: install micromamba, mamba or conda' >&2; exit 1; }
	@echo 'Installing libfabric and hwloc into $(@D) ...'
	@'$(CONDA)' create -q -y -p $(@D) --override-channels -c conda-forge libfabric=2.6.0 libhwloc=2.15.0
	@touch $@

# The provider does not start with only loopback.
WITH_INTERFACE := sh -ec 'ip link add data type veth peer name other; ip address add 10.9.0.1/24 dev data; \
    ip link set data up; ip link set other up; exec "$$@"' -

test-libfabric: export KVPOLL_MOCK_CUDA := $(abspath $(MOCK_CUDA))
test-libfabric: export KVPOLL_LIBFABRIC := $(LIBFABRIC)
# The backend is linked to CUDA even where it moves host memory.
test-libfabric: $(FULL_STAMP) $(LIBFABRIC)/.installed $(MOCK_CUDA)/libcuda.so.1 $(OLDER_NIXLS)
	@$(ALONE) $(WITH_INTERFACE) $(RUN) pytest -m engines $(or $(TESTS),tests/system/libfabric) $(ARGS)
	@test -n '$(TESTS)' || $(ALONE) $(RUN) pytest -m engines tests/system/hosts -k libfabric $(ARGS)

help-all::
	@echo '  make test-libfabric   NIXL with the backend of the EFA recipe, over TCP (needs micromamba, mamba or conda)'
