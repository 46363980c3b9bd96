"""The programs that write this repository's generated pages and pictures. They are not installed.

The Makefile runs them with ``docs/`` and ``tests/`` on the module path. A test fails when a
committed page differs from what its builder writes. They are independent of each other, so read the
one that you need:

* ``make docs``: ``protocol_pages`` (with ``exemptions`` and ``state_svg``), ``command_reference``,
  ``race_list``, ``defect_pages`` and ``api_pages``.
* ``make figures``: ``race_figures``, ``up_picture`` and ``screenshot``.
* ``make matrix``: ``matrix_page``, with ``matrix_settings``.
* ``make incidents``: ``engines``.

``markdown`` and ``invariant_names`` are what they share.
"""
