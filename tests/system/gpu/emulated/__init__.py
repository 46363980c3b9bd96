"""Tests that need the emulated GPUs, because they look inside them."""
