"""Generates the pages of ``docs/`` and the results that are committed in ``reports/``."""
