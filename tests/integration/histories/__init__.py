"""Two attempts in one room, in every order, on real endpoints."""
