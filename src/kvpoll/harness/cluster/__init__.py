"""A whole cluster of real processes on this machine: its launcher, its ranks, and the faults staged
on it.

Every engine is a process that runs the simulator's schedulers on real endpoints.
"""
