"""Checks the installed wheel on other versions of Python."""
