"""What a run is made from: scenario files, topologies, faults and workloads.

Read the files in this order:

* ``scenario``: a whole scenario, and how its file is read. ``scenario_topology``,
  ``scenario_workload``, ``scenario_faults`` and ``triggers`` each read one part of the file, with
  ``scenario_checks``. ``scenario_text`` writes one, and ``race_numbers`` finds one by its issue.
* ``topology``, ``model``: the cluster, and the optional behaviour of its engines.
* ``faults``, ``message_fields``: the kinds of faults, and how a seed draws them.
* ``order``, ``order_text``: a fixed interleaving, as the explorer finds it.
* ``workload``: the requests. A recorded workload passes through ``workload_rows`` (CSV or JSON),
  ``workload_formats`` (which columns) and ``workload_reader``. The other ``workload_*`` files each
  handle one difficulty for the reader.
* ``user_files``, ``own_invariants``: a user's Python files.
"""
