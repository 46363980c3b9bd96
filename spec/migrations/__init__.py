"""Reads what earlier releases stored. A reader imports one of these only when it meets such a file.

* ``traces``: the events of the first release.
* ``rules``: the names by which its profile labels and scenarios chose defects.
* ``spec_files``: its ``kvpoll.toml``.
* ``rows``: a defect that quotes a row which has been edited since.
"""
