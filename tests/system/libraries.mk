# The targets on the real transfer libraries, NIXL and Mooncake.

##@ Test the transports
# The fuzzer's stand-in for NIXL is compared with the release that it models.
STAND_INS := tests/integration/conformance/test_stand_ins.py
MODELLED_NIXL := $(SGLANG)/nixl
# pytest's status is 5 if ARGS selects no test, which may be so for one of the first two calls.
## engines: the tests that need the real SGLang, Mooncake or NIXL, in .venv-sglang
engines: $(SGLANG)/.installed $(MODELLED_NIXL)/.unpacked
	@$(ALONE) $(SGLANG)/bin/python -P -m pytest -n $(WORKERS) --dist worksteal -m engines $(ARGS) \
	    tests/system/hosts tests/system/gpu/test_on_emulator.py tests/integration tests/unit/fuzzing tests/unit/tools tests/compat/test_mixed_pair.py tests/compat/test_mixed_gpus.py --ignore=$(STAND_INS) || test $$? = 5
	@PYTHONPATH='$(abspath $(MODELLED_NIXL))' $(ALONE) $(SGLANG)/bin/python -P -m pytest -n $(WORKERS) --dist worksteal \
	    -m engines $(ARGS) $(STAND_INS) || test $$? = 5
	@test -n '$(subst ',,$(ARGS))' || $(ALONE) $(SGLANG)/bin/python -P -m pytest -m engines tests/engines/sglang/pools/test_beside_mooncake.py

## soak-hosts: 10,000 requests and 50 faults between two hosts, over tcp, NIXL and Mooncake
soak-hosts: $(SGLANG)/.installed
	@for transport in tcp nixl mooncake 'mooncake --reads'; do PYTHONPATH=tests $(SGLANG)/bin/python -P -m support.host_soak $$transport $(ARGS) || exit 1; done

# An environment without torch, whose import takes minutes under emulation.
RDMA := .venv-rdma
$(RDMA)/$(TRANSFER_STAMP): $(BUILT_FROM)
	@echo "Installing NIXL and Mooncake into $(RDMA) ..."
	@$(NEW_ENGINE_VENV)
	@$(RDMA)/bin/python $(PIP) -e '.[testing]'
	@$(RDMA)/bin/python $(PIP) --no-deps $(TRANSFER_ENGINES)
	@touch $@

# PART=writes-nixl runs one of the parts that tests/system/rdma/conftest.py defines.
## test-rdma: NIXL and Mooncake over Soft-RoCE in a QEMU guest (RDMA_DEVICES=mlx5_0,mlx5_1 uses real NICs)
test-rdma: $(RDMA)/$(TRANSFER_STAMP)
	@$(if $(RDMA_DEVICES),$(RDMA)/bin/python -P -m pytest,$(RDMA)/bin/python tests/system/rdma/guest.py) tests/system/rdma $(PART:%=--part=%) $(ARGS)

# In an environment that sees the packages of PYTHON, so that the engine's own torch, NIXL and Mooncake are tested.
GPU := .venv-gpu
## test-gpu: check and time every transport on a GPU, with the torch of PYTHON
test-gpu:
	@'$(PYTHON)' -m venv --clear $(GPU)
	@'$(PYTHON)' -c 'import site; print(*(f"import site; site.addsitedir({each!r})" for each in site.getsitepackages()), sep="\n")' \
	    > "$$($(GPU)/bin/python -c 'import site; print(site.getsitepackages()[0])')/engine.pth"
	@$(GPU)/bin/python $(PIP) -e '.[test,torch]'
	@$(GPU)/bin/python tests/system/gpu/every_transport.py --pytest $(ARGS)

# The CUDA builds of NIXL and Mooncake run on a mock driver. The emulator above it needs SGLang's CPU build of torch.
WITH_CPU_TORCH := $(SGLANG)/bin/python
MOCK_CUDA := $(SGLANG)/cuda-libraries
MOCK_RELEASES := nixl==1.6.0 nixl-cu12==1.6.0 mooncake-transfer-engine-cuda13==0.3.15
MOCK_SOURCE := tests/support/emulated_cuda/driver
MOCK_LIBRARY = $(CC) -O1 -g -Wall -shared -fPIC -pthread -Wl,-soname,$(1) -o $(MOCK_CUDA)/$(1)

# pip would leave the metadata of another release in the folder.
$(MOCK_CUDA)/.unpacked: tests/system/libraries.mk | $(SGLANG)/.installed
	@echo 'Unpacking $(MOCK_RELEASES) into $(@D) ...'
	@rm -rf $(@D)
	@$(WITH_CPU_TORCH) $(BESIDE) $(@D) $(MOCK_RELEASES)
	@touch $@

# A test selects one of these with the variable MOCK_NIXL. The second also has the previous Mooncake.
OLDER_NIXLS := $(MOCK_CUDA)/oldest/.unpacked $(MOCK_CUDA)/previous/.unpacked

$(MOCK_CUDA)/oldest/.unpacked: $(MOCK_CUDA)/.unpacked
	@$(WITH_CPU_TORCH) $(BESIDE) $(@D) nixl==1.4.0 nixl-cu12==1.4.0
	@touch $@

$(MOCK_CUDA)/previous/.unpacked: $(MOCK_CUDA)/.unpacked
	@$(WITH_CPU_TORCH) $(BESIDE) $(@D) nixl==1.5.2 nixl-cu12==1.5.2 mooncake-transfer-engine-cuda13==0.3.14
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
## test-cuda: the CUDA code of NIXL and Mooncake between processes, on a mock driver (ARGS="-m long": the rest)
test-cuda: $(MOCK_CUDA)/libcuda.so.1 $(OLDER_NIXLS)
	@$(ALONE) unshare -pf --kill-child --mount-proc $(WITH_CPU_TORCH) -P -m pytest -m 'engines and not long' $(or $(TESTS),tests/system/cuda) $(ARGS)

## contacts-libraries: 80 seeds of `make contacts` on the real NIXL and Mooncake, and on the mock driver
contacts-libraries: export KVPOLL_MOCK_CUDA := $(abspath $(MOCK_CUDA))
contacts-libraries: $(MOCK_CUDA)/libcuda.so.1
	@$(WITH_TESTS) $(ALONE) $(WITH_CPU_TORCH) -P -m tools.contacts.search $(or $(ARGS),80 --paths libraries gpu)

# The stories of the fence and of the fallbacks, on whatever pip installs today.
LIBRARY_STORIES := $(addprefix tests/system/cuda/,test_fence.py test_cuda_paths.py test_dying_writer.py)
NEWEST_RELEASE = $$($(VENV_PYTHON) tests/tools/install/wheels.py newest $(1))
## check-newest-libraries: the fence and the fallbacks on the newest wheels of NIXL and Mooncake
check-newest-libraries: $(FULL_STAMP)
	@nixl=$(call NEWEST_RELEASE,nixl) && mooncake=$(call NEWEST_RELEASE,mooncake-transfer-engine-cuda13) && \
	    echo "+ NIXL $$nixl, Mooncake $$mooncake" && \
	    $(MAKE_LATER) test-cuda TESTS='$(LIBRARY_STORIES)' MOCK_CUDA=$(SGLANG)/cuda-libraries-$$nixl-$$mooncake \
	    MOCK_RELEASES="nixl==$$nixl nixl-cu12==$$nixl mooncake-transfer-engine-cuda13==$$mooncake"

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
## test-libfabric: NIXL with the backend of the EFA recipe, over TCP (needs micromamba, mamba or conda)
test-libfabric: $(LIBFABRIC)/.installed $(MOCK_CUDA)/libcuda.so.1 $(OLDER_NIXLS)
	@$(ALONE) $(WITH_INTERFACE) $(WITH_CPU_TORCH) -P -m pytest -m engines $(or $(TESTS),tests/system/libfabric) $(ARGS)
	@test -n '$(TESTS)' || $(ALONE) $(WITH_CPU_TORCH) -P -m pytest -m engines tests/system/hosts -k libfabric $(ARGS)
