# The CUDA builds of NIXL and Mooncake on a mock driver. The Makefile includes this file.

.PHONY: test-cuda check-newest-libraries
MOCK_CUDA := $(VENV)/cuda-libraries
MOCK_RELEASES := nixl==1.6.0 nixl-cu12==1.6.0 mooncake-transfer-engine-cuda13==0.3.14
MOCK_SOURCE := tests/support/emulated_cuda/driver
MOCK_LIBRARY = $(CC) -O1 -g -Wall -shared -fPIC -pthread -Wl,-soname,$(1) -o $(MOCK_CUDA)/$(1)

# pip would leave the metadata of another release in the folder.
$(MOCK_CUDA)/.unpacked: tests/system/cuda/cuda.mk | $(VENV)/pyvenv.cfg
	@echo 'Unpacking $(MOCK_RELEASES) into $(@D) ...'
	@rm -rf $(@D)
	@$(VENV_PYTHON) $(BESIDE) $(@D) $(MOCK_RELEASES)
	@touch $@

# A test selects one of these with the variable MOCK_NIXL.
OLDER_NIXLS := $(MOCK_CUDA)/oldest/.unpacked $(MOCK_CUDA)/previous/.unpacked

$(MOCK_CUDA)/oldest/.unpacked: $(MOCK_CUDA)/.unpacked
	@$(VENV_PYTHON) $(BESIDE) $(@D) nixl==1.4.0 nixl-cu12==1.4.0
	@touch $@

$(MOCK_CUDA)/previous/.unpacked: $(MOCK_CUDA)/.unpacked
	@$(VENV_PYTHON) $(BESIDE) $(@D) nixl==1.5.2 nixl-cu12==1.5.2
	@touch $@

# NIXL is linked to the runtime of CUDA 12, and Mooncake to that of CUDA 13.
$(MOCK_CUDA)/libcuda.so.1: $(MOCK_CUDA)/.unpacked $(wildcard $(MOCK_SOURCE)/*.[ch])
	@$(call MOCK_LIBRARY,libnvidia-ml.so.1) $(MOCK_SOURCE)/nvml.c
	@$(call MOCK_LIBRARY,libcuda.so.1) $(addprefix $(MOCK_SOURCE)/,devices.c memory.c streams.c)
	@$(call MOCK_LIBRARY,libcudart.so.12) -Wl,--default-symver $(MOCK_SOURCE)/runtime.c $@
	@$(call MOCK_LIBRARY,libcudart.so.13) -Wl,--default-symver $(MOCK_SOURCE)/runtime.c $@

engines test-cuda: export KVPOLL_MOCK_CUDA := $(abspath $(MOCK_CUDA))
engines: $(MOCK_CUDA)/libcuda.so.1 $(MOCK_CUDA)/previous/.unpacked

# In a PID namespace of their own, the tests can give a process the id of a dead one.
test-cuda: $(FULL_STAMP) $(MOCK_CUDA)/libcuda.so.1 $(OLDER_NIXLS)
	@$(ALONE) unshare -pf --kill-child --mount-proc $(RUN) pytest -m 'engines and not long' $(or $(TESTS),tests/system/cuda) $(ARGS)

# The stories of the fence and of the fallbacks, on whatever pip installs today.
LIBRARY_STORIES := $(addprefix tests/system/cuda/,test_fence.py test_cuda_paths.py test_dying_writer.py)
NEWEST_RELEASE = $$($(VENV_PYTHON) tests/tools/install/wheels.py newest $(1))
check-newest-libraries: $(FULL_STAMP)
	@nixl=$(call NEWEST_RELEASE,nixl) && mooncake=$(call NEWEST_RELEASE,mooncake-transfer-engine-cuda13) && \
	    echo "+ NIXL $$nixl, Mooncake $$mooncake" && \
	    $(MAKE) --no-print-directory test-cuda TESTS='$(LIBRARY_STORIES)' MOCK_CUDA=$(VENV)/cuda-libraries-$$nixl-$$mooncake \
	    MOCK_RELEASES="nixl==$$nixl nixl-cu12==$$nixl mooncake-transfer-engine-cuda13==$$mooncake"

help-all::
	@echo '  make test-cuda        the CUDA code of NIXL and Mooncake between processes, on a mock driver (ARGS="-m long": the rest)'
