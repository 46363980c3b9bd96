"""Simulations in which a script makes the engines' calls, and states how and when each side of a
request must end.

The ranks, network, transport, bootstrap servers, faults and monitors are the simulator's. There is
no router, whose cancellations would hide a failure that the protocol does not pass on. The ranks of
an engine agree through the runtime's own ``RankGroup``.

``engines`` makes the calls, and ``cases`` runs and checks one case. In every case, ``checked_host``
requires a reason for each message, timer and call of a rank, and ``recounts`` compares its tables.
The other modules list the cases.
"""

from support.scripted import corners, schedules, variations

FAMILIES = (*variations.ALL, *corners.FAMILIES, *schedules.FAMILIES, *variations.FAMILIES)
