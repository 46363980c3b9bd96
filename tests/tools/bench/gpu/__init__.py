"""The part ``gpu``: from prefill's ``send`` to decode's Success, for the caches of real models.

Each side is a process with real endpoints. Pages are scattered at random on both sides.

* With a GPU, both sides use the first one, so the figures say nothing about NVLink or a NIC. The
  baselines are bare NIXL, timed without the making of its descriptors, and one contiguous copy.
* Without one, the endpoints run on emulated GPUs that move no page (``hollow.py``). That shows the
  launches, the descriptors and kvpoll's own time under the GIL, without that of NIXL or CUDA.
* In both cases, host memory shows what scattered pages of one token cost on each transport.
"""
