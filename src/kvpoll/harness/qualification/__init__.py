"""``kvpoll doctor --hosts``: tests the KV path between two hosts, with endpoints but no engine.

Read in this order:

* ``session``: one run on one host. Decode's host leads, and calls prefill's over the ``link``.
* ``checks``: the steps for one pair of devices. ``report``: the file with their results.
* ``side``: one host's supervisor of its test process, which is a ``rank``.
* ``server``: the options of the server that a rank stands in for.
* ``pages`` and ``allocators``: a rank's KV memory. ``bare``: the path's speed without kvpoll.
"""
