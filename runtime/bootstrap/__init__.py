"""How decode finds prefill: SGLang's bootstrap API, extended by the process epoch of each rank.

``server.BootstrapServer`` runs inside a prefill engine or alone (``kvpoll serve``).
``client.BootstrapClient`` calls it or SGLang's own server, and ``client.Caller`` makes those calls
without blocking a scheduler.
"""
