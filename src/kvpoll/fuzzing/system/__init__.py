"""What the fuzzer needs from the real operating system.

Read in this order:

* ``forks``: a worker in a forked process. ``namespace`` gives one a network of its own, and
  ``disk`` a private view of the files.
* ``processes``: the real ranks of the backend driver. ``clock`` is their virtual time, and
  ``messages`` delays or drops what they send.
* ``rebinding``: replaces a function wherever it has been stored, or wraps it.
"""
