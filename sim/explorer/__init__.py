"""Searches every state that a small cluster can reach, and checks the invariants in all of them."""
