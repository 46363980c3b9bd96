"""The read path of NIXL and Mooncake: prefill offers pages, and decode reads them."""
