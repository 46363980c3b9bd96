"""Observes the tested code, and turns what it does into the events that the invariants check.

* Wrong KV (S5) and late writes (S1): ``tags`` is the model, and ``memory`` watches the pools.
* Crashes and broken contracts (S10): ``calls``, ``unread``, ``logs`` and ``hits``.
* Leaks (R1): ``tables``. Blocked steps (L6): ``stalls``. SGLang's statuses (S3, S4): ``polls``.
* For the reader of a finding: ``sources``, ``places``, ``message_events`` and ``evidence``.
* ``gaps`` keeps what the fuzzer lacks from being reported as a bug of the tested code.
"""
