"""Stories of a packed offer under a paused rank, for the mock driver and for Soft-RoCE.

A pair has ``prefill`` and ``decode``, whose engines are ``Packing``, and these methods:
``admit(pages)`` returns a room, ``end_of(room, side)`` its outcome, and ``is_clean()`` says that
all pages are back and that none has had wrong bytes.
"""

import signal
import time

from kvpoll.runtime import Layout
from kvpoll.runtime.transports.gpu.bounce import Bounce
from kvpoll.runtime.transports.reading.offers import OfferPeer
from kvpoll.runtime.transports.reading.packing import Packer
from support import processes
from support.host_soak import until

LAYOUT = Layout(
    (0, 1), pages=2048, page_tokens=1, heads=2, head_dim=128, dtype="uint8", rows=8, weights="test"
)
PAGES = 600
PACKED_BYTES = PAGES * LAYOUT.kv_bytes // LAYOUT.pages


class Packing:
    """Methods for an engine of either side."""

    packs = 0

    def reuse_buffers_at_once(self):
        """Count the gathers, and overwrite each buffer when it is free, as another prompt would."""
        pack, give_back = Packer.pack, Bounce.give_back

        def counted(*arguments):
            self.packs += 1
            return pack(*arguments)

        def overwritten(buffer):
            memory = buffer.region.keep
            if buffer.region.kind == "cuda":
                from support.emulated_cuda.memory import backing

                memory = backing(memory)
            memory[:PACKED_BYTES] = 0x55
            give_back(buffer)

        Packer.pack, Bounce.give_back = counted, overwritten

    def has_packer(self):
        return self.endpoint.transport.packer is not None

    def buffers(self):
        """Return how many gathers there have been, and how many buffers are held."""
        return self.packs, len(self.endpoint.transport.bounces._lent)

    def pause_inside_next_read(self):
        """Have decode stop itself just before the library reads a packed offer."""
        agent = self.endpoint.transport.reading_agent(0)
        start = agent.start

        def paused_first(body, part, is_read, is_test=False):
            if part.nbytes.sum() * len(part.own.rows) == PACKED_BYTES:
                del agent.start
                signal.raise_signal(signal.SIGSTOP)
            return start(body, part, is_read, is_test)

        agent.start = paused_first

    def pause_after_next_offer(self):
        """Have prefill stop itself while it holds the buffer of an offer that it has sent."""
        begin = OfferPeer.begin

        def then_paused(*arguments):
            OfferPeer.begin = begin
            ticket = begin(*arguments)
            signal.raise_signal(signal.SIGSTOP)
            return ticket

        OfferPeer.begin = then_paused

    def abort_room(self, room):
        self.abort_request((room, 0))


def _served(pair):
    packs, _ = pair.prefill.call("buffers")
    assert pair.end_of(pair.admit(PAGES), "decode") == "ok"
    until(pair.is_clean, "the return of all pages")
    assert pair.prefill.call("buffers") == (packs + 1, 0)


def _paused(pair, side, how):
    rank = getattr(pair, side)
    rank.call(how)
    room = pair.admit(PAGES)
    until(lambda: processes.is_paused(getattr(rank, "worker", rank).pid), "the pause")
    return room


def buffers_outlast_a_pause_and_a_late_read_is_never_committed(pair):
    pair.prefill.call("reuse_buffers_at_once")
    _served(pair)

    room = _paused(pair, "decode", "pause_inside_next_read")
    time.sleep(2)
    assert pair.prefill.call("buffers") == (2, 1)
    pair.decode.resume()
    assert pair.end_of(room, "decode") == "ok"

    room = _paused(pair, "decode", "pause_inside_next_read")
    pair.prefill.call("abort_room", room)
    until(lambda: pair.prefill.call("buffers") == (3, 0), "the reuse of the buffer")
    pair.decode.resume()
    assert pair.end_of(room, "decode") not in ("ok", "wrong bytes")
    _served(pair)

    room = _paused(pair, "prefill", "pause_after_next_offer")
    time.sleep(2)
    pair.prefill.resume()
    assert pair.end_of(room, "decode") == "ok"

    room = _paused(pair, "prefill", "pause_after_next_offer")
    pair.decode.call("abort_room", room)
    assert pair.end_of(room, "decode") not in ("ok", "wrong bytes")
    pair.prefill.resume()
    assert pair.end_of(room, "prefill") != "ok"
    _served(pair)
