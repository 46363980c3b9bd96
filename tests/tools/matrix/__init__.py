"""The invariant matrix. ``docs/builders/matrix_page.py`` writes its page.

``matrix`` computes the cells, for the transports of ``presets`` and the suspected bugs of
``candidates``.
"""
