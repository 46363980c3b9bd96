"""Records what a stock engine's own connector does.

The recorder only observes. On the engine's threads it appends a tuple to a bounded queue. A thread
of its own turns those into trace events, and writes them.

Read in this order. No module imports an engine.

* ``recorder``: the queue, the thread, and the hooks that keep errors from the engine.
  ``files``: the bounded files of a rank. ``events``: the events that both engines have.
  ``used_names``: the internals of each engine without which the watcher stays off.
* ``sglang`` observes the Mooncake and NIXL backends, and ``sglang_events`` translates that.
  ``statuses`` observes a manager's status table.
* ``vllm`` observes NixlConnector, and ``vllm_events`` translates that. ``vllm_blocks`` finds blocks
  that were never loaded, and ``vllm_metrics`` exports how often that has happened.
"""
