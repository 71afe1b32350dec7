"""A fake connection and request frames for the tests of the request inbox."""

from itertools import count

from allsource.cluster.budgets.request_inbox import Batch, Payload, RequestInbox
from allsource.cluster.protocol.codec import RequestItem
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.requests import ReadStream

TIMEOUT_MS = 3_600_000

READ = ReadStream("s")


class Connection:
    """Decodes a frame of n bytes to n requests, and records those that are dispatched."""

    def __init__(self) -> None:
        self.closing = False
        self.takes_answers = True
        self.reads = True
        self.handed_over: list[int] = []
        self.batches: list[int] = []
        self.answers: dict[int, object] = {}
        self._ids = count(1)

    def accepts_responses(self) -> bool:
        return self.takes_answers

    def requests_in(self, payload: Payload) -> list[RequestItem]:
        return [(next(self._ids), TIMEOUT_MS, READ) for _ in payload]

    def hand_over(self, caller: RequestInbox, batch: Batch, waited_ms: int) -> None:
        self.handed_over += [item[0] for item in batch]
        self.batches.append(len(batch))

    def answer(self, request_id: int, result: object) -> None:
        self.answers[request_id] = result

    def fail(self, error: ProtocolError) -> None:
        raise error

    def read(self, reads: bool) -> None:
        self.reads = reads


def frame(requests: int) -> bytes:
    return b"." * requests
