"""SGLang's unmodified schedulers and a KV-transfer backend, as virtual processes.

* ``driver``: the cluster. ``options``: the flags and the model for a case. Only these two work
  without SGLang.
* ``host``: fits SGLang into a virtual process. ``collectives``: ``torch.distributed``. ``launch``:
  starts a process.
* ``front``: takes the place of the tokenizer manager. ``model``: writes and checks tags.
* ``rank``: observes a scheduler and its backend. ``pools``: finds who holds a page.
"""
