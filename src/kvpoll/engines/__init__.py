"""The adapters for serving engines: one package for each engine, and the modules that
both share.
"""
