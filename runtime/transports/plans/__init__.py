"""Copy plans: which bytes go where, how that is checked, and the code that moves host memory.

A copy is a few *grids*, from the moment it is planned until its bytes move:

* ``ranges``: the offset space of a process's regions.
* ``compact``: a ``Grid``, and the conversion of the lists that the interface and the wire have.
* ``plan``: a ``Plan`` is grids that have been checked against two spaces. A *window* of it is a
  smaller plan, for one frame or one buffer.
* ``parts``: the descriptors that NIXL and Mooncake take for a plan.
"""
