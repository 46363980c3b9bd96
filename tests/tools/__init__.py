"""Programs that measure, search or record. Make runs them with ``tests`` in PYTHONPATH."""
