"""Presents what runs have found, as result objects, JSON records, scenario files and text."""
