"""The command line. It parses options and prints results; the work is done in ``sim``, ``harness``
and ``judge``.

Each subcommand is a module of its name. ``verbs`` lists them and turns errors into exit statuses.
``options``, ``plan`` and ``real`` hold shared options. ``screen``, ``verdict``, ``symptoms``,
``seeds``, ``engine`` and ``live`` print, and ``encoding`` makes that safe in any locale.
``reference`` and ``picture`` generate the docs' command page and picture.
"""
