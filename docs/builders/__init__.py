"""The programs that write this repository's generated pages and pictures. They are not installed.

``make docs``, ``make figures``, ``make day`` and ``make incidents`` run them, with ``docs/`` on the
module path. A test fails when a committed page differs from what its builder writes.
"""
