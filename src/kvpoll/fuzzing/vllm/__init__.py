"""Runs any KV connector under vLLM's own engine core, scheduler and cache manager.

``driver`` is the cluster, ``connectors`` reads the user's configuration, ``proxy`` writes
``kv_transfer_params``, and ``leaks`` and ``queues`` look for what requests leave behind. The other
modules import vLLM.
"""
