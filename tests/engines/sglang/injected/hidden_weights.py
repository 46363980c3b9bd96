"""Makes kvpoll find no weight files, as for a model that is streamed from an object store."""

from kvpoll.engines.weights import checkpoints

checkpoints.ranges = lambda *where: []
