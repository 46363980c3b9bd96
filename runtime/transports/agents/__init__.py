"""What NIXL and Mooncake share: agents, moving bytes through one, and replacing it as a fence."""
