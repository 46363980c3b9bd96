"""Tests with a real engine. Each engine has a folder, and an environment of its own."""
