"""An operator's day, played at the same time on two fleets of one engine: with kvpoll, and with its
built-in connector.

* ``episodes``: what the operator does.
* ``fleet``, ``vllm_fleet``, ``sglang_fleet``, ``launch``: real servers behind the engine's router,
  with default timers.
* ``play``: traffic and probes during each episode, and the record of what came of them.
* ``models``: the checkpoints, and which tokens are right.
* ``comparison``: the ways in which kvpoll's record can be worse.

``make day`` plays all episodes, and ``test_day.py`` some.
"""
