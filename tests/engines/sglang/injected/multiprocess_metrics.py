"""Puts prometheus_client into multiprocess mode, and records the server's pages.

A spawned SGLang scheduler imports it in that mode. A forked one has imported it already.
"""

from engines.support import page_probe
from prometheus_client import values

values.ValueClass = values.MultiProcessValue()
page_probe.install()
