"""A cluster inside one operating system process: virtual processes, threads, time and network.

Each thread of the tested code is a greenlet that runs until it waits, so a seed decides every
interleaving. All state is in memory, so a cluster that has started is copied for each case with one
``fork``.

Read in this order:

* ``kernel``: processes, their threads and the clock. ``private``: the globals of which each process
  has its own copy. ``packages`` finds those in a connector's package.
* ``threads``, ``files``, ``sockets`` and ``zeromq``: the library interfaces on top of the kernel.
* ``patches``: puts those in the place of the real ones.
* ``watchdog``: interrupts a thread that never waits. ``shared_tables``: holds a thread at a table.
"""
