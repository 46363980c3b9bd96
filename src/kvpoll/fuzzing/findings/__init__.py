"""The results of a search: findings, their causes, and their files.

Read in this order:

* ``symptoms``: the key that all violations of one mistake share.
* ``causes``: a symptom with its code and circumstances, and when two of them are the same mistake.
  ``intended``: the causes that an engine accepts on purpose.
* ``finding``: a case with its violations, and its file. ``outcomes``: what its clients got.
* ``known``: the file of causes that do not fail a search.
* ``markdown``: a finding as a bug report. ``titles``, ``http_steps`` and ``timeline`` write its
  title, its steps and its list of calls.
"""
