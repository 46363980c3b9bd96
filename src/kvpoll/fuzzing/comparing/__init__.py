"""Plays the same cases on two source trees, and reports what differs: ``kvpoll fuzz --against``.

The *new* tree is the code that the environment imports, and the *old* tree is a folder. Read in
this order:

* ``trees``: which packages are compared, and which of their files differ.
* ``hunks``: the changed statements of a file. ``probes`` records which of them run.
* ``side``: the process that has imported one tree, and plays cases on it.
* ``differences``: what differs between two runs of a case. ``renames`` pairs up their symptoms.
* ``order``: which case comes next. ``witnesses`` adds those of known bugs to the sweep.
* ``session``: the loop. ``result`` has its report and its verdict.
"""
