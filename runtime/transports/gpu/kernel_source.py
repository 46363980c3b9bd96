"""The Triton kernel that moves any grid. ``kernel.py`` builds its table, and launches it."""

import triton  # type: ignore[import-untyped, import-not-found, unused-ignore]
import triton.language as tl  # type: ignore[import-untyped, import-not-found, unused-ignore]


def _move_grid(table: tl.tensor, WORD: tl.constexpr, BLOCK: tl.constexpr) -> None:  # noqa: N803
    """Copy a grid in words of ``WORD`` bytes, of which a block takes ``BLOCK`` at a time.

    The table is int64: the numbers of planes, pages, slices, and words in a range. Then come the
    source's and the target's planes as addresses, their pages as offsets, and their slices.

    Triton compiles a kernel again for an integer argument that is 1, a multiple of 16, or large.
    With all numbers in the table, it never does.
    """
    planes = tl.load(table).to(tl.int32)
    pages = tl.load(table + 1).to(tl.int32)
    slices = tl.load(table + 2).to(tl.int32)
    words = tl.load(table + 3).to(tl.int32)
    plane_starts = table + 4
    page_starts = plane_starts + 2 * planes
    slice_starts = page_starts + 2 * pages

    total = planes * pages * slices * words
    first = tl.program_id(0) * BLOCK
    while first < total:
        # The lanes beyond the end copy nothing, and look up the last word.
        numbers = first + tl.arange(0, BLOCK)
        is_wanted = (numbers < total)[:, None]
        word = tl.minimum(numbers, total - 1)
        piece = word // words
        row = piece // slices
        plane = row // pages
        of_plane = plane_starts + plane
        of_page = page_starts + (row - plane * pages)
        of_slice = slice_starts + (piece - row * slices)
        within = (word - piece * words) * WORD

        source = tl.load(of_plane) + tl.load(of_page) + tl.load(of_slice) + within
        target = tl.load(of_plane + planes) + tl.load(of_page + pages)
        target += tl.load(of_slice + slices) + within
        # Only with these hints does a word become one load and one store.
        each_byte = tl.arange(0, WORD)[None, :]
        reads = source.to(tl.pointer_type(tl.uint8))[:, None] + each_byte
        writes = target.to(tl.pointer_type(tl.uint8))[:, None] + each_byte
        values = tl.load(tl.multiple_of(reads, (WORD, WORD)), mask=is_wanted)
        tl.store(tl.multiple_of(writes, (WORD, WORD)), values, mask=is_wanted)
        first += tl.num_programs(0) * BLOCK


# ``triton.jit`` would follow TRITON_INTERPRET, and then read the GPU's addresses on the host.
move_grid = triton.JITFunction(_move_grid)
