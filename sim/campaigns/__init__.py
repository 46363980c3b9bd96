"""Plans runs, and repeats them: many seeds, a smaller failure, a recorded trace, the known races.

Read ``plan`` first: every other file starts from its ``Plan`` or ``Prepared``.

* ``swarm``: which kinds of fault a seed gets.
* ``campaign``, ``ray_campaign``: many seeds, on this machine or on a cluster. ``seed_summary`` adds
  up their results. ``seed_store`` is the format of the file that keeps them, and ``seed_file``
  locks and writes it.
* ``hunt``, ``hunt_trials``: seeds until the first violation. ``behaviour`` observes a run for a
  comparison with a baseline.
* ``shrink``, ``shrink_edits``: the smallest run that still fails.
* ``causes``: the fewest defects of a profile with which it still fails.
* ``replay``: a recorded run, compared with its trace.
* ``races``: each known race, with and without its defect.
"""
