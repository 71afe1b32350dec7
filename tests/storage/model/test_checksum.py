"""Records have zlib's checksum, whichever library computes it."""

import zlib
from random import Random

from allsource.storage.model import checksum
from tests.seeds import draw_seed


def test_the_checksum_is_that_of_zlib_at_every_length_and_alignment() -> None:
    data = memoryview(Random(draw_seed()).randbytes(70_000))
    for size in (*range(600), 5121, 65_536):
        piece = data[size % 67 :][:size]
        assert checksum.crc32(piece) == zlib.crc32(piece)
