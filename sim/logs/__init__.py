"""From an engine's log to its first error, its set-up faults, and the races that may explain it.

A log passes through the files in this order:

* ``reading``: streams a file in blocks. ``exports`` splits a log service's JSON into records.
* ``search``: finds the few lines that may matter. ``records`` unwraps them from JSON.
* ``errors``: recognizes any crash or exception by its form, with the patterns of ``wordings``.
* ``groups`` counts the lines of each known error of ``spec.messages``. ``families`` places others.
* ``history``: the errors of one server, and which it has survived. ``figures`` compares a failed
  allocation with the free memory that the log reports.
* ``scan``: feeds each line to all of these.
* ``diagnosis``: selects and orders what the user sees. It asks ``consequences`` which messages only
  follow from an error, ``guesses`` what an unknown error means, and ``candidates`` which races fit.

Each race names its messages in its scenario file, under ``logs``.
"""
