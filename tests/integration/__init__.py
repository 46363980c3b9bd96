"""Tests with real processes and sockets on one host."""
