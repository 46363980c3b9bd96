"""Imported by SGLang's servers to record their pages."""

from engines.support import page_probe

page_probe.install()
