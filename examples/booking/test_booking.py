"""The booking service through its HTTP API, on the store of the pytest plugin."""

import asyncio
from contextlib import AsyncExitStack
from datetime import timedelta

import httpx
import pytest
from app import create_app


@pytest.fixture
async def start(allsource_store, tmp_path):
    """Starts one instance of the service. All instances share the store and the read model."""
    async with AsyncExitStack() as stack:

        async def start(payment_timeout=timedelta(hours=1)):
            app = create_app(allsource_store.client(timeout_s=60), tmp_path / "booking.db", payment_timeout)
            await stack.enter_async_context(app.router.lifespan_context(app))
            http = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://booking")
            return await stack.enter_async_context(http)

        yield start


async def create(http, path, **body):
    response = await http.post(path, json=body)
    assert response.status_code == 201, response.text
    return response.json()["id"]


async def register(http, name):
    return await create(http, "/customers", email=f"{name}@example.org", name=name)


async def statuses(*requests):
    return sorted(response.status_code for response in await asyncio.gather(*requests))


async def eventually(http, path, expected):
    """Wait until the read model has caught up."""
    for _ in range(3000):
        if (actual := (await http.get(path)).json()) == expected:
            return
        await asyncio.sleep(0.02)
    assert actual == expected


async def test_an_email_address_is_unique(start):
    first, second = await start(), await start()
    attempts = [
        http.post("/customers", json={"email": email, "name": "a"})
        for http in (first, second)
        for email in ("a@example.org", "A@example.org", "b@example.org")
    ]
    assert await statuses(*attempts) == [201, 201, 409, 409, 409, 409]


async def test_a_seat_has_one_booking_and_a_customer_two(start):
    http = await start()
    show = await create(http, "/shows", title="Show", seats=10)
    customers = [await register(http, name) for name in "abcd"]

    def reserve(seat, customer):
        return http.post(f"/shows/{show}/bookings", json={"seat": seat, "customer": customer})

    assert await statuses(*[reserve(1, customer) for customer in customers[:3]]) == [201, 409, 409]
    assert await statuses(*[reserve(seat, customers[3]) for seat in (2, 3, 4, 5)]) == [201, 201, 409, 409]
    assert await statuses(reserve(11, customers[0]), reserve(6, "nobody")) == [404, 409]


async def test_an_unpaid_booking_expires(start):
    patient, hasty = await start(), await start(payment_timeout=timedelta(0))
    show, customer = await create(patient, "/shows", title="Show", seats=2), await register(patient, "a")
    bookings = f"/shows/{show}/bookings"
    late = await create(hasty, bookings, seat=1, customer=customer)
    expired = {"seat": 1, "status": "expired", "name": "a"}
    await eventually(patient, bookings, [expired])
    timely = await create(patient, bookings, seat=1, customer=customer)
    payments = [patient.post(f"{bookings}/{booking}/payment") for booking in (timely, timely, late, "none")]
    assert await statuses(*payments) == [204, 204, 404, 409]
    await eventually(patient, bookings, [expired, {"seat": 1, "status": "paid", "name": "a"}])
    history = (await patient.get(f"/customers/{customer}/history")).json()
    assert [event["type"] for event in history] == ["SeatReserved", "BookingExpired", "SeatReserved"]


async def test_a_rebuild_satisfies_the_foreign_keys(start):
    first, second = await start(), await start()
    shows = []
    for number in range(20):
        show = await create(first, "/shows", title="Show", seats=1)
        customer = await register(first, f"{number}")
        await create(second, f"/shows/{show}/bookings", seat=1, customer=customer)
        shows.append(show)
    for is_rebuilt in (False, True):
        if is_rebuilt:
            assert (await second.post("/read-model/rebuild")).status_code == 202
        for number, show in enumerate(shows):
            await eventually(
                first, f"/shows/{show}/bookings", [{"seat": 1, "status": "reserved", "name": f"{number}"}]
            )


async def test_a_person_is_erased_and_their_seat_stays_taken(start, allsource_client):
    http = await start()
    show, customer = await create(http, "/shows", title="Show", seats=1), await register(http, "secret")
    bookings, notes = f"/shows/{show}/bookings", f"/customers/{customer}/notes"
    await create(http, bookings, seat=1, customer=customer)
    await create(http, notes, text="a secret")
    await eventually(http, notes, [{"text": "a secret"}])

    assert (await http.delete(f"/customers/{customer}")).status_code == 204
    assert not [event async for event in allsource_client.scan() if b"secret" in event.data]
    anonymous = [{"seat": 1, "status": "reserved", "name": None}]
    await eventually(http, bookings, anonymous)
    await eventually(http, notes, [])
    await http.post("/read-model/rebuild")
    await eventually(http, bookings, anonymous)

    assert (await http.post(notes, json={"text": "more"})).status_code == 404
    again = await register(http, "secret")
    assert (await http.post(bookings, json={"seat": 1, "customer": again})).status_code == 409
