"""What NIXL and Mooncake share: agents, their replacement as a fence, and moving bytes
through one.
"""
