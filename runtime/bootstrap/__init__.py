"""The rendezvous of prefill and decode: SGLang's bootstrap API with the ranks' process epochs added, and its client.

``server.BootstrapServer`` is embedded in a prefill engine or run alone (``kvpoll serve``). ``client.BootstrapClient``
speaks to it and to SGLang's own server; ``client.Caller`` lets a scheduler use the client without ever waiting for
HTTP. An engine that only calls a server does not load one.
"""

from kvpoll.compat.runtime import bootstrap_name as __getattr__  # noqa: F401
