"""Tests of ``kvpoll.sim.logs``."""
