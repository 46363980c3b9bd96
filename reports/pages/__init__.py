"""The parts of the invariant matrix and of the state diagrams that subcommands use too.

``matrix`` computes the cells, for the transports of ``presets`` and the suspected bugs of
``candidates``. ``diagrams`` turns a state machine into a graph. The programs that write this
repository's pages from them are in ``docs/builders``.
"""
