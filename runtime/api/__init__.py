"""What a serving engine calls: endpoints, transfers and settings. Import them from
``kvpoll.runtime``.
"""
