"""The erased versions that no longer fit into a stream's deletion records (rule 104).

Each record repeats its stream's erased ranges (`deletions`), so their number must stay small. A record that
has too many *archives* some: its append copies them to *marks*, which are named, indexed numbers, and later
records omit them. Each mark's number, its `position`, is a bitmap of one *block* of consecutive versions. A
reader therefore needs one index lookup for each block that it touches, however many versions are erased.

An archiving record and its marks are never scavenged. Whoever follows the records finds every erased
version in at least one of them, and needs no marks.
"""

from collections.abc import Callable, Iterable, Iterator

from allsource.storage.model.entry import Mark
from allsource.storage.model.partition import ARCHIVE_MARKS

BLOCK_VERSIONS = 60
"""The versions in one block, and so the bits in a mark's position, which must stay below
`entry.NUMBERS_END`."""
BLOCKS_MAX = 1000
"""The most marks that one record moves."""

Bitmaps = Callable[[int], int]
"""Returns a stream's bitmap for a block number; 0 if it has none."""


def block_mark(digest: str, block: int) -> str:
    """The name of a block's mark. `digest` is the hash of the stream's name."""
    return f"{ARCHIVE_MARKS}{digest}/{block}"


def block_count(low: int, high: int) -> int:
    """How many blocks the versions from `low` to `high` touch."""
    return high // BLOCK_VERSIONS - low // BLOCK_VERSIONS + 1


def masks(low: int, high: int) -> Iterator[tuple[int, int]]:
    """The versions from `low` to `high` as block numbers and bitmaps."""
    for block in range(low // BLOCK_VERSIONS, high // BLOCK_VERSIONS + 1):
        start = block * BLOCK_VERSIONS
        first, last = max(low - start, 0), min(high - start, BLOCK_VERSIONS - 1)
        yield block, (2 << last) - (1 << first)  # the bits `first` to `last`, inclusive


def chosen(ranges: Iterable[tuple[int, int]]) -> tuple[tuple[int, int], ...]:
    """The ranges to archive, ascending: the shortest ones, as far as they fit into `BLOCKS_MAX` marks."""
    blocks: set[int] = set()
    archived = []
    for low, high in sorted(ranges, key=lambda each: each[1] - each[0]):
        if len(blocks) + block_count(low, high) > BLOCKS_MAX:
            break
        blocks.update(range(low // BLOCK_VERSIONS, high // BLOCK_VERSIONS + 1))
        archived.append((low, high))
    return tuple(sorted(archived))


def block_marks(digest: str, ranges: Iterable[tuple[int, int]], before: Bitmaps, number: int) -> list[Mark]:
    """The marks that add these ranges to the stream's bitmaps `before`. `number` is the deletion record's
    version, and becomes their generation: a mark may keep its position only if its generation rises."""
    bitmaps: dict[int, int] = {}
    for low, high in ranges:
        for block, mask in masks(low, high):
            bitmaps[block] = bitmaps.get(block, 0) | mask
    return [
        Mark(block_mark(digest, block), mask | before(block), number) for block, mask in bitmaps.items()
    ]
