"""Imported by SGLang's servers to record their pages."""

import page_probe

page_probe.install()
