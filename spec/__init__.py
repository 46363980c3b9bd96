"""Specifies the protocol: its tables, defects, profiles, faults, invariants and trace format.

``protocol.toml`` is the reference protocol, and ``protocol.load`` parses and validates it. Each
file in ``defects/`` is a diff that reproduces a bug of a released engine; ``profiles.toml`` groups
them. ``faults.toml`` lists the faults that can be injected. ``invariants`` checks the events that
``trace`` defines. ``migrations`` reads the files of earlier releases.

This package imports no other part of kvpoll, and uses no clock, randomness or threads.
"""

RELEASE = "0.11.0"
"""This is kvpoll's version, and also ``kvpoll.__version__``.

It is here because ranks report it to their peers.
"""
