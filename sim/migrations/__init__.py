"""Reads what earlier releases stored. A reader imports one of these only when it meets such a file.

* ``scenarios``: scenarios up to format 5, and the explorer's files of the first release.
* ``command_lines``: the option ``--spec`` in the header of a trace.
* ``stores``: the seed stores of the first release, for ``kvpoll convert``.
"""
