"""Emulated GPUs under a CPU build of torch, so that kvpoll's CUDA branches run without a patch.

Tensors are real ``torch.Tensor``s on ``cuda:N``. The emulator is as strict as CUDA may be:

* ``memory``: a host access through ``data_ptr()`` is a segmentation fault, and new memory is not
  zero.
* ``streams``: a kernel runs only when something waits for it, so a missing wait always gives old
  bytes. Each GPU records the threads that use it, and those that wait for its default stream, which
  is the model's.
* ``kernels``: torch's CPU operators do the work. Operands on two devices are an error. So is a
  scatter that torch's deterministic algorithms would turn into a rewrite of its whole target.
* ``triton_launches``: a launch of kvpoll's kernel is queued too, and runs in Triton's interpreter.
* ``graphs``: during a graph capture, queries, waits and allocations fail unless the capture modes
  allow them.
* ``driver``: optionally, the real NIXL and Mooncake reach the same memory through a mock of CUDA's
  libraries.

``torch_api.install`` cannot be undone, so tests run in a process of their own (``launch``).

Not emulated: speed, the caching allocator's reuse of memory across streams, and the replay of CUDA
graphs.
Unlike with CUDA, a process can open its own IPC handles, and mapped memory outlives its exporter.
"""
