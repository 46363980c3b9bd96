"""The fork server imports this module, and so parses the protocol once for all of its children."""

from kvpoll.spec.protocol import load

load()
