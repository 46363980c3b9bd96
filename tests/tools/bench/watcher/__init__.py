"""``watcher``: what it costs to record and check a fleet of stock SGLang servers.

``fleet`` writes the recordings, ``measure`` reads them, and ``part`` has the rows.
"""
