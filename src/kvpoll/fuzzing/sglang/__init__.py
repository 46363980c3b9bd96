"""Runs SGLang's unmodified schedulers and a KV-transfer backend as virtual processes.

Read in this order. Only ``cluster``, ``driver``, ``options`` and ``promises`` need no SGLang.

* ``cluster``: what the ranks share. ``driver`` starts and drives them.
* ``options``: the flags and the model of a case.
* ``host``: fits SGLang into a virtual process. ``collectives``, ``events`` and ``hicache`` replace
  ``torch.distributed``, device events and HiCache's copy kernels. ``launch`` starts a process.
* ``front``: replaces the tokenizer manager. ``fields``: the request fields that it passes on.
* ``model``: a forward pass that writes and checks tags.
* ``rank``: observes a scheduler. ``pools`` and ``host_pools`` read its allocators.
* ``transfers``: observes the backend's senders and receivers. ``contract`` and ``heartbeats`` check
  rules that the invariants cannot see. ``promises``: the hits that HiCache owes.
"""
