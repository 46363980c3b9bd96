"""Parses the protocol in the fork server, so that each child inherits it and starts at once.

A fork server can be told only what to import (``child.PRELOAD``), so the import does the work.
"""

from kvpoll.spec.protocol import load

load()
