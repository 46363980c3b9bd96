"""Runs plain Python on unknown integers, once for each way through its conditions.

``solver`` decides formulas, ``paths`` enumerates the ways, ``values`` imitates the integers, and
``templates`` puts them into states and details. Nothing here knows the protocol.
"""
