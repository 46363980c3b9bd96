"""The command line. It parses options and prints results, and other packages do the work.

Read in this order:

* ``verbs`` lists the subcommands, and turns errors into exit statuses.
* ``screen`` prints.
* ``options``, ``plan`` and ``real`` hold the options that subcommands share, and ``verdict`` the
  output that they share.
* Each subcommand is the module of its name. ``run`` continues in ``seeds`` and ``engine``, ``up``
  in ``live``, ``list`` in ``list_logs``, ``view`` in ``view_input``, ``fuzz`` in ``fuzz_summary``,
  and ``doctor`` in ``doctor_hosts``.
"""
