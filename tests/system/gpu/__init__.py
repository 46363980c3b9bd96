"""Tests that need CUDA, real or emulated."""
