"""Puts prometheus_client into the mode in which a spawned SGLang scheduler imports it. Forked ones have it already."""

from prometheus_client import values

values.ValueClass = values.MultiProcessValue()
