"""The hand-written paths of `message_codec` agree with its table, on valid and on mutated messages."""

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any

import msgpack
import pytest

from allsource.cluster.consensus.messages import Append, AppendReply
from allsource.cluster.consensus.validation import INDEX_MAX
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.kinds import Kind
from allsource.cluster.protocol.message_codec import (
    MESSAGES,
    decode_messages,
    encode_message,
    read_by_layout,
)
from allsource.cluster.protocol.payload import UINT_MAX
from allsource.storage.model.packing import PARTITION_MAX
from tests.cluster.protocol.wire_samples import entries

SEEDS = range(8)
MESSAGES_PER_SEED = 500
LAYOUTS = {layout.cls: layout for layout in MESSAGES}
PARTITIONS = (0, 1, 31, PARTITION_MAX)
NUMBERS = (*PARTITIONS, PARTITION_MAX + 1, INDEX_MAX, INDEX_MAX + 1, UINT_MAX)
VALUES = (*NUMBERS, -1, UINT_MAX + 1, True, False, None, 1.0, "1", b"", [], [1], ["r"], [b""], {})


def valid_message(random: Random) -> Append | AppendReply:
    def number() -> int:
        return random.choice(NUMBERS) if random.random() < 0.2 else random.randrange(1 << 40)

    partition = random.choice(PARTITIONS)
    if random.random() < 0.5:
        accepted = random.random() < 0.5
        return AppendReply(partition, number(), accepted, number(), number(), number(), number())
    before = random.randrange(1000)
    sent = entries(partition, before + 1, random.randrange(4))
    if random.random() < 0.5:
        return Append(partition, number(), before, number(), number(), [], [one.record for one in sent])
    return Append(partition, number(), before, number(), number(), sent)


def mutate(item: list[Any], random: Random) -> None:
    at, records = random.randrange(1, len(item)), item[-1]
    match random.randrange(7):
        case 0:
            del item[at]
        case 1:
            item.append(random.choice(VALUES))
        case 2:
            item[0] = random.choice([layout.number for layout in MESSAGES])
        case 3 if isinstance(records, list) and records and isinstance(records[0], bytes):
            other = random.choice([records[0][:-1], records[-1], *VALUES])
            item[-1] = [other, *records[1:]]
        case _:
            item[at] = random.choice(VALUES)


def packed_by_table(message: Any) -> bytes:
    layout = LAYOUTS[type(message)]
    values = layout.values(message)
    if isinstance(message, Append):
        values = (*values[:-1], message.records or [entry.record for entry in message.entries])
    return msgpack.packb([layout.number, *values])


def outcome(decode: Callable[[list[Any]], Any], item: list[Any]) -> tuple[Any, ...]:
    """The error, or the message's class and encoding. Unlike `==`, the encoding tells True from 1."""
    try:
        message = decode(item)
    except ProtocolError as error:
        return ProtocolError, error.code, error.message
    return type(message), packed_by_table(message)


def by_codec(item: list[Any]) -> Any:
    [message] = decode_messages([Kind.MESSAGES, [item]])
    return message


@pytest.mark.parametrize("seed", SEEDS)
def test_valid_messages_are_encoded_and_decoded_as_by_the_table(seed: int) -> None:
    random = Random(seed)
    for _ in range(MESSAGES_PER_SEED):
        message = valid_message(random)
        packed = encode_message(message)
        assert packed == packed_by_table(message), f"seed {seed}"
        item = msgpack.unpackb(packed)
        assert outcome(by_codec, item) == outcome(read_by_layout, item) == (type(message), packed), (
            f"seed {seed}"
        )


@pytest.mark.parametrize("seed", SEEDS)
def test_mutated_messages_are_accepted_and_rejected_as_by_the_table(seed: int) -> None:
    random = Random(seed)
    seen: Counter[type] = Counter()
    for _ in range(MESSAGES_PER_SEED):
        item = msgpack.unpackb(encode_message(valid_message(random)))
        for _ in range(random.randint(1, 2)):
            mutate(item, random)
        expected = outcome(read_by_layout, item)
        assert outcome(by_codec, item) == expected, f"seed {seed}: {item}"
        seen[expected[0]] += 1
    assert {Append, AppendReply, ProtocolError} <= seen.keys(), f"seed {seed}: {seen}"
