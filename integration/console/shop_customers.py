"""Places orders in examples/shop from several threads. It runs in that project's directory.

Each line of standard input says how many orders may have been begun. An order's number is its price. Every
tenth order is rolled back, and every tenth is paid.
"""

import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import django
from django.db import Error, IntegrityError, connection, transaction

THREADS = 8
COUNTRIES = ("NL", "DE", "FR", "ES", "IT", "PL", "SE")


def place(number: int) -> None:
    from orders import services
    from orders.models import Order

    order = Order(id=uuid.UUID(int=number), country=COUNTRIES[number % len(COUNTRIES)], cents=number)
    with transaction.atomic():
        services.place(order)
        if number % 10 == 5:
            services.close(order.pk, Order.Status.PAID)
        transaction.set_rollback(number % 10 == 0)


def place_despite_outages(number: int) -> None:
    is_retry = False
    while True:
        try:
            return place(number)
        except IntegrityError:
            assert is_retry  # the commit succeeded, and its response was lost
            return None
        except Error as error:
            print(f"order {number}: {error}", flush=True)
            connection.close()
            is_retry = True
            time.sleep(0.1)


def main() -> None:
    django.setup()
    with ThreadPoolExecutor(THREADS) as threads:
        orders = []
        for line in sys.stdin:
            orders += [threads.submit(place_despite_outages, n + 1) for n in range(len(orders), int(line))]
        for order in orders:
            order.result()


if __name__ == "__main__":
    main()
