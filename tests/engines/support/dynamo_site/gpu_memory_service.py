"""Stands in for the plugin of Dynamo's GPU Memory Service, whose package is on no index."""


def register() -> None:
    """Do nothing, as the real one does without ``DYN_GMS_USE_V1``."""
    print("the stand-in for gms-v1 is loaded", flush=True)
