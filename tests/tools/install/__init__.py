"""Unpacks further releases of the engines beside the installed ones."""
