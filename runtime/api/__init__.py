"""Provides what a serving engine calls: endpoints, transfers and settings.

Import them from ``kvpoll.runtime``. To read the code, start with ``endpoint`` and ``transfer``.
``rank_endpoint`` starts and ends a rank, and ``rank_client`` carries calls between the threads,
with ``side_clients``.
"""
