"""Reads traces into timelines, and draws the figures.

spacetime: draws one request on every rank that took part, with its violations.
frame, time_axis, state_bars, legend: the parts of that figure.
reading: extracts the same request as data.
gauges: plots queue lengths, and success rates with confidence intervals.
style: colors, the time axis, and reproducible output files.
"""
