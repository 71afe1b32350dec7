"""Stores data that a search of a store's files can find."""

from allsource.storage.model.appends.append import AppendRequest, append_part
from allsource.storage.model.events import BINARY, NewEvent


def append(writer, stream, size):
    """Store incompressible data, and return a sample that a search of the files can find."""
    data = writer.random.randbytes(size)
    event = NewEvent("Tested", data, encoding=BINARY)
    writer.write(AppendRequest((append_part(stream, [event], "any"),)))
    return data[size // 2 : size // 2 + 16]


def found(writer, samples):
    contents = [path.read_bytes() for path in writer.storage.path.rglob("*") if path.is_file()]
    return [sample for sample in samples if any(sample in content for content in contents)]
