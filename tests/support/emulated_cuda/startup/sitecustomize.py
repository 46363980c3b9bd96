"""With this folder and ``tests`` in PYTHONPATH, a process and its children have emulated GPUs."""

import sys

# The resource tracker needs no GPU, and would only lose time on importing torch.
if "multiprocessing.resource_tracker" not in sys.orig_argv[-1]:
    from support.emulated_cuda.torch_api import install

    install()
