"""Tests of the example that embeds kvpoll in transformers."""
