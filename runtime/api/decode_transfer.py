"""Lets a decode engine receive the KV of one request."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

from kvpoll.runtime.api.transfer import Transfer
from kvpoll.runtime.api.transfer_state import BOOTSTRAPPING, SUCCESS, KVPoll, TransferError
from kvpoll.runtime.pools import aux_row
from kvpoll.runtime.pools.layout import ROW_BYTES
from kvpoll.runtime.pools.page_list import NO_PAGES, are_distinct, page_list
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.receiver import Receiver

NO_PAYLOAD: Final = "prefill sent no payload; pass payload= to its last send, to match expect="

NEEDS_DIGEST: Final = (
    "could get the KV of another request with its room; pass a digest of the prompt to "
    "send(payload=) and publish(expect=). If no two requests ever have the same room and attempt, "
    'or the engine compares prompts itself, set skip_checks=["prompt"] on decode'
)


class DecodeTransfer(Transfer):
    """Receives the KV of one request. See ``Transfer`` for the thread rules.

    At WaitingForInput, ``publish`` the destination pages. At Success, ``commit`` and decode from
    them. ``release`` when the request has ended or failed, and reuse the pages once
    ``pages_reusable``.

    * absent_layers: from Success on, the optional layers that prefill lacks. Their pages keep their
      old contents.
    """

    absent_layers: frozenset[int] = frozenset()
    _rank: Receiver
    _is_published = False
    _has_read_stamp = False
    _expected = b""
    _digest_bytes = 0
    _has_several_instances = False  # its writers have different epochs
    _unpacked: tuple[bytes, aux_row.AuxRow | None] = (b"", None)

    def publish(
        self,
        pages: Sequence[int],
        *,
        expect: bytes = b"",
        after: Any = None,
        digest_bytes: int = 0,
    ) -> bool:
        """Send prefill the destination pages. Call it once, at WaitingForInput.

        * pages: page numbers in this rank's pool, in prompt order, for everything that prefill is
          to send. The transfer owns them until ``pages_reusable``. It fails with "page_in_use" if
          another transfer still holds one. If the whole prompt is cached, give none: only the aux
          data is then transferred.
        * expect: a digest of the prompt. The payload of every prefill rank must begin with it, or
          the transfer fails with "prefill has computed another prompt".
        * after: what must happen before prefill gets the pages, as in ``send``. Work that is queued
          on the device may still access them, such as the last pass of their previous request. So
          by default, a pool on a GPU waits for the calling thread's current stream.
        * digest_bytes: the length of the digest, for an engine that compares the prompt itself and
          gives no ``expect``. ``aux()`` has the payload of only one prefill rank, so kvpoll checks
          that the payloads of the others begin with the same ``digest_bytes`` bytes.

        Returns False, and takes no pages, if the transfer has failed. Raises TransferError:

        * before WaitingForInput, on a second call, or after ``release``;
        * for a duplicate page, or a page outside the pool;
        * with neither ``expect`` nor ``digest_bytes``, unless ``Settings.skip_checks`` has
          "prompt";
        * with both of them, or with one that no payload can have, as without aux rows;
        * without ``after``, if the current stream is being captured into a CUDA graph.
        """
        if digest_bytes and expect:
            raise TransferError("publish: expect is compared whole; leave digest_bytes out")
        if digest_bytes or expect:
            self._check_digest_bytes(digest_bytes or len(expect))
        elif "prompt" not in self._client.settings.skip_checks:
            raise TransferError(f"publish: {self.rid} {NEEDS_DIGEST}")
        given = page_list(pages)
        work = self._device_work("publish", after)
        if not are_distinct(given):
            [(twice, _)] = Counter(given).most_common(1)
            raise TransferError(
                f"publish: page {twice} is given twice; every page of a prompt is another one"
            )
        with self._call_lock:
            if self._is_published:
                raise TransferError(
                    f"publish: {self.rid} was published already; "
                    "prefill may be writing to its pages"
                )
            expected = bytes(expect)
            # To the rank, an empty list means that nothing is written, not even the aux row.
            filler = () if given else NO_PAGES
            if not self._take("publish", given, filler, work):
                return False
            self._is_published = True
            self._expected = expected
            self._digest_bytes = len(expected) or digest_bytes
        if not self._digest_bytes:
            self._client.note_missing_digest(self)
        self._call_rank(self._rank.publish, given or NO_PAGES, work)
        return True

    def _check_digest_bytes(self, digest_bytes: int) -> None:
        layout = self._client.settings.layout
        if not layout.rows:
            raise TransferError(
                "publish: the digest of the prompt arrives in an aux row, and the layout has none; "
                "give the Layout of both sides rows >= 1"
            )
        limit = layout.row_bytes - ROW_BYTES
        if type(digest_bytes) is not int or not 0 < digest_bytes <= limit:
            raise TransferError(
                f"publish: the digest has {digest_bytes!r} bytes, and a payload at most {limit}; "
                "give the digest with which it begins as expect, or its length as digest_bytes"
            )

    def commit(self) -> None:
        """Declare that the engine decodes from the pages. Nothing can fail the transfer afterwards.

        A second call has no effect.

        Call ``release`` when the request has ended. Raises TransferError unless the state is
        Success, and after ``abort``, ``release`` or the endpoint's ``close``. If the layout has
        ``stamped``, it also raises until the engine has read ``stamp()``.
        """
        with self._call_lock:
            if self._is_committed:
                return
            if self._shown.poll != SUCCESS:
                raise TransferError(
                    f"commit: {self.describe()}; its pages are whole when it is Success"
                )
            if self.given_up_as is not None or self._is_released:
                raise TransferError(
                    f"commit: {self.rid} was given up before; "
                    "its pages may belong to another transfer"
                )
            if self._client.settings.layout.stamped and not self._has_read_stamp:
                raise TransferError(
                    f"commit: the KV of {self.rid} may be from other weights; "
                    "first compare stamp() with this rank's, and abort if they differ"
                )
            # ``close`` takes no lock. It sets ``is_closed`` before it reads this flag, so one of
            # the two calls always sees the other.
            self._is_committed = True
            if self._client.is_closed:
                self._is_committed = False
                raise TransferError(
                    f"commit: the endpoint of {self.rid} is closed, which has given up its pages; "
                    "commit before close, or call drain first"
                )
        self._call_rank(self._rank.commit)

    def aux(self) -> aux_row.AuxRow | None:
        """Return the aux data that prefill sent with its last pages, from Success until
        ``release``.

        Returns None at other times, if the layout has no aux rows, or if the row belongs to another
        request (S5).
        """
        shown = self._shown
        # The aux row goes back together with the pages, and may then be another request's.
        if shown.poll != SUCCESS or shown.returned:
            return None
        return self._read_row(shown.row)

    def stamp(self) -> bytes | None:
        """Return the data of prefill's stamp, from Success until ``release``.

        Returns None if the layout has no ``stamped``. Returns b"" if the stamp cannot be read,
        which includes whenever ``aux`` returns None.

        It is also b"" if the KV came from two process instances of prefill. Only one rank sends the
        stamp, so it would not describe the weights of the other instance.
        """
        self._has_read_stamp = self._shown.poll == SUCCESS
        row = self.aux()
        if row is None or self._has_several_instances:
            return b""
        return aux_row.unpack_stamp(self._client.pool.get_row(self._shown.row), row)

    def prefill_release(self) -> str | None:
        """Return the kvpoll release of the request's prefill, or None if it has reported none."""
        return self._client.release_of(self._bootstrap)

    def _awaited(self, poll: KVPoll) -> str:
        if poll is BOOTSTRAPPING:
            return (
                f"the bootstrap server {self._bootstrap} to name the prefill ranks of room "
                f"{self.room}"
            )
        if not self._is_published:
            return "this engine to call publish"
        if not all(work.is_over for work in self._device):
            return "the device's work before publish, or the event that was given as after="
        return f"the prefill engine at {self._bootstrap} to send the KV of room {self.room}"

    def has_expected_payload(self, index: int) -> bool:
        """Return whether the payload in this aux row starts as ``publish`` has expected."""
        if not self._expected:
            return True
        row = self._read_row(index)
        if row is not None and not row.payload:
            own = Incarnation(*self.pending.pair, self._rank.epoch)
            self._rank.host.explain(own, NO_PAYLOAD)
        return row is not None and row.payload.startswith(self._expected)

    def lacks_stamp(self, index: int) -> bool:
        """Return whether this aux row is whole, and has no stamp."""
        row = self._read_row(index)
        data = self._client.pool.get_row(index) if row is not None else b""
        return row is not None and aux_row.unpack_stamp(data, row) is None

    def _read_row(self, index: int) -> aux_row.AuxRow | None:
        """Return the contents of an aux row, unless it is invalid or belongs to another request."""
        data = self._client.pool.get_row(index) if index >= 0 else b""
        cached_data, row = self._unpacked
        # The checksum of a long row releases the GIL, so the same bytes are unpacked only once.
        if data != cached_data:
            row = aux_row.unpack(data)
            self._unpacked = (data, row)
        if row is None or row.pair != self.pending.pair:
            return None
        if self.pair == self.pending.pair:
            return row
        # The rank has counted another attempt than the engine was shown; see ``Transfer.pair``.
        _room, attempt = self.pair
        return row._replace(attempt=attempt)
