"""Simulations in which a script makes the engines' calls, and states how and when each side of a request must end.

The ranks, network, transport, bootstrap servers, faults and monitors are the simulator's. There is no router, whose
cancellations would hide a failure that the protocol does not pass on. The ranks of an engine agree through the
runtime's own ``RankGroup``.

``engines`` makes the calls, ``cases`` runs and checks one case, and the other modules list the cases.
"""

from support.scripted import calls, faults, instances, rooms

FAMILIES = (*calls.FAMILIES, *faults.FAMILIES, *instances.FAMILIES, *rooms.FAMILIES)
