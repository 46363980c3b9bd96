"""Branch coverage of the tested code, and the corpus of cases that a search keeps by it.

Read the files in this order:

* ``scope``: which source files count.
* ``tracer``: records the lines and branches, called *points*, that one case reaches in them.
* ``corpus``: keeps the simplest case for each point, and chooses which case to mutate next.
  ``corpus_file`` stores those cases between searches.
* ``coverage``: sums up the points of a whole search for its report.
"""
