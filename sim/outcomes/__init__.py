"""What runs have found, as result objects, JSON records and text."""
