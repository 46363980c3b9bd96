"""Simulations in which a script makes the engines' calls, and states how each request must end.

The ranks, network, transport, bootstrap servers, faults and monitors are the simulator's. There is
no router, whose cancellations would hide a failure that the protocol does not pass on. The ranks of
an engine agree through the runtime's own ``RankGroup``.

Read the files in this order:

* ``legs``, ``topologies``, ``disturbances``: the words in which a case is written.
* ``cases``: one case, and how it is run and checked. ``calls`` has the simplest ones.
* ``engines``, ``parts``: the engines that make a script's calls. ``clients`` traces their requests.
* ``checked_host``, ``recounts``: in every case, each message, timer and call of a rank needs a
  reason, and its tables must agree with its rooms.

The other files list cases. A *family* is a function that yields related ones.
"""

from support.scripted import corners, queues, schedules, variations

FAMILIES = (
    *variations.ORIGINALS,
    *corners.FAMILIES,
    *queues.FAMILIES,
    *schedules.FAMILIES,
    *variations.FAMILIES,
)
