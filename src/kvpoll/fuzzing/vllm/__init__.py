"""Runs any KV connector under vLLM's own engine core, scheduler and cache manager.

Read in this order. The first three groups can be imported without vLLM.

* ``declaration``: how a connector is deployed. ``transfer_connectors``, ``cache_connectors`` and
  ``moriio`` declare the built-in ones, and ``catalogue`` lists them. ``connectors`` joins the
  declarations with the user's configuration.
* ``driver``: the cluster. ``proxy`` writes ``kv_transfer_params``, ``shapes`` has the model's
  sizes, and ``command`` the command line for a report.
* ``contract``, ``leaks``, ``queues`` and ``promises``: what is checked besides the invariants.
* ``engine``: a core and its front end. ``executor`` connects it to each ``worker``, whose
  ``layers`` write and check tags. ``groups``: the workers' collectives.
* ``configs``, ``flags`` and ``fields``: vLLM's configuration and requests.
* ``platform`` and ``offloading`` fit vLLM to the stand-in device. ``partner``: a second connector
  that keeps blocks.
"""
