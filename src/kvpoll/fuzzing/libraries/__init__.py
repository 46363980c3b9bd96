"""Stand-ins for the transfer libraries and the GPU, at which the fuzzer injects faults.

Read in this order:

* ``fabric``: moves the bytes between virtual processes, and fires the faults.
* ``interface``: lets each call of a stand-in fail or block, as the real call can.
* ``nixl``, ``mooncake``, ``mooncake_store`` and ``mori``: each library's interface and rules.
  ``device``: a GPU's streams and events.
* ``modules``: makes them importable under the libraries' names. ``real``: puts the faults on top of
  the installed libraries instead.
"""
