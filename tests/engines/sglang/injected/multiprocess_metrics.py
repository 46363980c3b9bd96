"""Puts prometheus_client into the mode in which a spawned SGLang scheduler imports it. Forked ones
have it already.

Also records the pages of the server.
"""

from engines.support import page_probe
from prometheus_client import values

values.ValueClass = values.MultiProcessValue()
page_probe.install()
