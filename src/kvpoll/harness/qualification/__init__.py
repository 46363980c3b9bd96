"""``kvpoll doctor --hosts``: qualifies the KV path between two hosts with real endpoints, and
without an engine.

Each host has a ``side``, which supervises one test process (``rank``). Decode's host runs the
``checks``, and reaches prefill's side over the ``link``. ``session`` puts these together.
"""
