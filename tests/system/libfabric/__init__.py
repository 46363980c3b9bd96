"""NIXL's backend for EFA, over libfabric's provider ``tcp``."""
