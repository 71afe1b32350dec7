"""An application built on the `eventsourcing` library that stores its events in allsource.

Run it with `python bank.py rocksdb:///var/lib/bank`. Two settings select allsource; the application code
does not depend on it. Requires `pip install 'eventsourcing>=9.5,<11'`.
"""

import os
import sys
from uuid import UUID

from eventsourcing.application import Application, ProcessingEvent
from eventsourcing.domain import Aggregate, DomainEventProtocol, event
from eventsourcing.persistence import IntegrityError
from eventsourcing.projection import EventSourcedProjection, EventSourcedProjectionRunner

os.environ["PERSISTENCE_MODULE"] = "allsource.eventsourcing"
os.environ["ALLSOURCE_URL"] = sys.argv[1] if len(sys.argv) > 1 else "memory://"


class Account(Aggregate):
    def __init__(self, owner: str) -> None:
        self.owner = owner
        self.balance = 0

    @event("Booked")
    def book(self, amount: int) -> None:
        self.balance += amount


class Bank(Application[UUID]):
    def open(self, owner: str, amount: int) -> UUID:
        account = Account(owner)
        account.book(amount)
        self.save(account)
        return account.id

    def transfer(self, amount: int, payer: UUID, payee: UUID) -> int:
        """Save both accounts atomically. Return the number of the last event in the bank's sequence."""
        accounts: list[Account] = [self.repository.get(payer), self.repository.get(payee)]
        accounts[0].book(-amount)
        accounts[1].book(amount)
        return self.save(*accounts)[-1].notification.id


class Journal(Aggregate):
    ID = UUID(int=1)

    def __init__(self) -> None:
        self.turnover = 0

    @staticmethod
    def create_id() -> UUID:
        return Journal.ID

    @event("Noted")
    def note(self, amount: int) -> None:
        self.turnover += abs(amount)


class Turnover(EventSourcedProjection[UUID]):
    """Follows the bank. Its events and position are stored atomically, so each booking counts once."""

    def policy(
        self, domain_event: DomainEventProtocol[UUID], processing_event: ProcessingEvent[UUID]
    ) -> None:
        if isinstance(domain_event, Account.Booked):
            known = Journal.ID in self.repository
            journal: Journal = self.repository.get(Journal.ID) if known else Journal()
            journal.note(domain_event.amount)
            processing_event.collect_events(journal)


with EventSourcedProjectionRunner(application_class=Bank, projection_class=Turnover) as runner:
    bank = runner.app
    ada, bob = bank.open("Ada", 100), bank.open("Bob", 0)
    last = bank.transfer(40, ada, bob)
    print([bank.repository.get(one).balance for one in (ada, bob)], "after event", last)

    mine, yours = bank.repository.get(ada), bank.repository.get(ada)
    mine.book(-60)
    yours.book(-60)
    bank.save(mine)
    try:
        bank.save(yours)
    except IntegrityError:
        print("refused: somebody else was first")

    runner.wait(bank.recorder.max_notification_id(), timeout=60)
    print("turnover", runner.projection.repository.get(Journal.ID).turnover)
