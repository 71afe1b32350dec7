"""`KeyFilter`: rules out keys that are not in the database, without a query.

Every append checks whether its event id already exists, and it almost never does. A round trip costs fifty
times the time budget of an append. A Bloom filter over all ids, streams and tags, with 10 bits per key,
answers "no" with certainty, and has 1% false positives. Only a "maybe" queries the database.
"""

_PROBES = 6
_BITS_PER_KEY = 10
_FILTER_KEYS_MIN = 1 << 16
_WORD = (1 << 64) - 1


class BloomFilter:
    """A Bloom filter for `capacity` keys. Keys must be well-distributed integers, such as from `hash`."""

    def __init__(self, capacity: int) -> None:
        self.remaining = max(capacity, _FILTER_KEYS_MIN)
        """How many more keys fit before the false positive rate exceeds 1%."""
        bits = 1 << (self.remaining * _BITS_PER_KEY - 1).bit_length()
        self._mask = bits - 1
        self._bits = bytearray(bits >> 3)

    def add(self, key: int) -> None:
        self.remaining -= 1
        at, step = key & _WORD, key >> 32 & 0xFFFFFFFF | 1
        bits, mask = self._bits, self._mask
        for _ in range(_PROBES):
            place = at & mask
            bits[place >> 3] |= 1 << (place & 7)
            at += step

    def __contains__(self, key: int) -> bool:
        at, step = key & _WORD, key >> 32 & 0xFFFFFFFF | 1
        bits, mask = self._bits, self._mask
        for _ in range(_PROBES):
            place = at & mask
            if not bits[place >> 3] >> (place & 7) & 1:
                return False
            at += step
        return True


def tag_key(tag: str) -> str:
    """The filter key of a tag. It is unlikely to equal a stream name."""
    return f"{{{tag}}}"


class KeyFilter:
    """Whether a stream, a tag, an event id or the mark of a deletion may be in the database.

    A stream and a tag are added with their first event, whose row scavenging keeps. The keys of removed
    rows stay until the next start, and only cost a query.

    The existing keys are loaded in the background. Until `complete` is called, the answer is always
    "maybe". New keys go into separate filters, so that two threads never write to the same one.
    """

    def __init__(self) -> None:
        self._stored: BloomFilter | None = None
        self._since = [BloomFilter(0)]

    def complete(self, stored: BloomFilter) -> None:
        """Everything that the database held at the start is in `stored`."""
        self._stored = stored

    def add(self, partition: int, key: str | bytes) -> None:
        """Record an appended key."""
        newest = self._since[-1]
        if newest.remaining <= 0:
            newest = BloomFilter(2 * sum(_FILTER_KEYS_MIN << n for n in range(len(self._since))))
            self._since.append(newest)
        newest.add(hash((partition, key)))

    def may_hold(self, partition: int, key: str | bytes) -> bool:
        """False means that the key is definitely absent."""
        stored = self._stored
        if stored is None:
            return True
        number = hash((partition, key))
        return number in stored or any(number in newer for newer in self._since)
