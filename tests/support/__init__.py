"""Helpers and test doubles that tests in several folders share. Import them as ``support.NAME``."""
