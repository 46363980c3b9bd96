"""What the ``scheduler`` benchmark runs in an engine's environment."""
