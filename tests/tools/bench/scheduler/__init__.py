"""The part ``scheduler``: what a request costs an engine's scheduler, which limits a GPU server.

A scheduler is one Python thread. A connector takes time from it in two ways: in the calls that the
scheduler makes, and in other threads, while they hold the GIL. This part measures both.

The baseline is the engine's built-in connector for the same library, under the same requests. Each
side is a process without a model, whose KV is that of one TP8 rank of Llama-70B. The KV is not
moved, but takes the time of a 400 Gb/s NIC, so copying costs neither subject any CPU.

Read the files in this order:

* ``loads``, ``figures``, ``cases``: the requests, what is counted, and what is reported.
* ``meter`` and ``meter.c``: how the calls and the GIL are timed.
* ``stream``: the schedule of steps and arrivals, which both engines follow.
* ``nic``: the stand-ins for the libraries.
* ``on_sglang``, ``on_vllm``: the two sides of each engine. ``passes`` has SGLang's batches, and
  ``watched`` the calls by which its scheduler reaches the watcher.
* ``measure``: plays all cases in an engine's environment.
* ``part``: the rows. ``tombstones`` adds two, which need no engine.
"""
