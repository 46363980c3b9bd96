# The CUDA builds of NIXL and Mooncake on a mock driver. The Makefile includes this file.

.PHONY: test-cuda
MOCK_CUDA := $(VENV)/cuda-libraries
MOCK_SOURCE := tests/support/emulated_cuda/driver
MOCK_LIBRARY = $(CC) -O1 -g -Wall -shared -fPIC -pthread -Wl,-soname,$(1) -o $(MOCK_CUDA)/$(1)

$(MOCK_CUDA)/.unpacked: | $(VENV)/pyvenv.cfg
	@echo 'Unpacking the CUDA builds of NIXL and Mooncake into $(@D) ...'
	@$(VENV_PYTHON) $(BESIDE) $(@D) nixl==1.5.2 nixl-cu12==1.5.2 mooncake-transfer-engine-cuda13==0.3.14
	@touch $@

$(MOCK_CUDA)/oldest/.unpacked: $(MOCK_CUDA)/.unpacked
	@$(VENV_PYTHON) $(BESIDE) $(@D) nixl==1.4.0 nixl-cu12==1.4.0
	@touch $@

$(MOCK_CUDA)/libcuda.so.1: $(MOCK_CUDA)/.unpacked $(wildcard $(MOCK_SOURCE)/*.[ch])
	@$(call MOCK_LIBRARY,libcudart.so.13) -Wl,--default-symver $(MOCK_SOURCE)/runtime.c
	@$(call MOCK_LIBRARY,libnvidia-ml.so.1) $(MOCK_SOURCE)/nvml.c
	@$(call MOCK_LIBRARY,libcuda.so.1) $(addprefix $(MOCK_SOURCE)/,devices.c memory.c streams.c)

engines test-cuda: export KVPOLL_MOCK_CUDA := $(abspath $(MOCK_CUDA))
engines: $(MOCK_CUDA)/libcuda.so.1

# In a PID namespace of their own, the tests can give a process the id of a dead one.
test-cuda: $(FULL_STAMP) $(MOCK_CUDA)/libcuda.so.1 $(MOCK_CUDA)/oldest/.unpacked
	@$(ALONE) unshare -pf --kill-child --mount-proc $(RUN) pytest -m 'engines and not long' tests/system/cuda $(ARGS)

help-all::
	@echo '  make test-cuda        the CUDA code of NIXL and Mooncake between processes, on a mock driver (ARGS="-m long": the rest)'
