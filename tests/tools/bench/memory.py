"""The resident memory of this process, as Linux reports it."""

from pathlib import Path


def resident_mib() -> float:
    return _status_mib("VmRSS")


def peak_mib() -> float:
    """Return the highest resident memory since ``reset_peak``."""
    return _status_mib("VmHWM")


def reset_peak() -> None:
    """Set the peak to the current size. proc(5) documents the value."""
    Path("/proc/self/clear_refs").write_text("5", encoding="ascii")


def _status_mib(field: str) -> float:
    _, _, rest = Path("/proc/self/status").read_text().partition(f"{field}:")
    size_kib = int(rest.split()[0])
    return size_kib / 1024
