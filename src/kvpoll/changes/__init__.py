"""Gives one verdict on a user's change to the protocol, for ``kvpoll check``.

``trials`` derives scenarios from what the change declares. ``checking`` runs the proof and those
scenarios, and ``results`` holds what they have found.
"""
