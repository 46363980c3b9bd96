"""A whole cluster of real processes on this machine: its launcher, its ranks, and the faults staged on it.

Every engine is a process, whose ranks run the schedulers of ``statemachine.ranks``, those that the simulator runs.
"""
