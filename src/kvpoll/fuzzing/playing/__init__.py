"""Plays one case on a cluster: its requests, its faults and its clock."""
