"""Presents what runs have found, as result objects, JSON records, scenario files and text.

Read the files in this order:

* ``findings``: the result objects of ``kvpoll.sim``. ``results`` has a run's JSON record.
* ``doubts``, ``unapplied``: why a run that holds may have tested less than it seems to.
* ``run_document``, ``shrunk_text``: a run as a scenario file that repeats it.
* ``steps``, ``symptoms``: a run's events and a violation, in words. ``cause_text``: its cause.
* ``catalogue``: the known races. ``race_search`` finds one by a description, with ``text_index``.
* ``guides``: where that search leads if a symptom is no race.
"""
