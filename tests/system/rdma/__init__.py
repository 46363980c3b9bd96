"""Two hosts with Soft-RoCE devices, in a QEMU guest."""
