"""The protocol specification: state tables, defects, profiles, faults, invariants and the trace
format.

``protocol.toml`` is the reference protocol, and ``protocol.load`` parses and validates it. Each
file in ``defects/`` is a diff that reproduces a bug of a released engine; ``profiles.toml`` groups
them. ``faults.toml`` lists the faults that can be injected. ``invariants`` checks the events that
``trace`` defines, and ``tla/`` is a model for TLC.

This package imports no other part of kvpoll, and uses no clock, randomness or threads.
"""

RELEASE = "0.6.0"
"""The version of kvpoll, which is also ``kvpoll.__version__``. It is here because ranks report it
to their peers.
"""
