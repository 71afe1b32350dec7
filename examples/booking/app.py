"""The HTTP API of the booking service. It has no authentication, so it listens on loopback only.

python app.py [ADDRESS...]    # then open http://127.0.0.1:8000/docs
"""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import quote

import read_model
import uvicorn
from fastapi import Body, FastAPI, Request
from fastapi.responses import JSONResponse
from service import Refused, Service

from allsource import AllsourceError, Client, InvalidRequest, NotFound

Text = Annotated[str, Body(min_length=1, max_length=1000, embed=True)]
Number = Annotated[int, Body(ge=1, le=100_000, embed=True)]


def create_app(client: Client, file: Path, payment_timeout: timedelta = timedelta(minutes=15)) -> FastAPI:  # noqa: C901
    """The application. It opens and closes the client, and keeps its read model in `file`."""
    service = Service(client, payment_timeout)
    database = read_model.open_database(file)
    projection = read_model.projection(client, database)

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        async with client:
            projecting = asyncio.create_task(projection.run())
            projecting.add_done_callback(stop_process)  # a failed projection must not serve stale rows
            yield
            projecting.remove_done_callback(stop_process)
            projection.stop()
            await projecting
        database.close()

    app = FastAPI(title="Booking", lifespan=lifespan)

    def rows(sql: str, *values: str) -> list[dict[str, Any]]:
        cursor = database.execute(sql, values)
        return [dict(zip([column[0] for column in cursor.description], row, strict=True)) for row in cursor]

    @app.exception_handler(Refused)
    async def refused(request: Request, error: Refused) -> JSONResponse:
        return JSONResponse({"error": str(error)}, 409)

    @app.exception_handler(AllsourceError)
    async def failed(request: Request, error: AllsourceError) -> JSONResponse:
        status = 404 if isinstance(error, NotFound) else 400 if isinstance(error, InvalidRequest) else 503
        return JSONResponse({"error": error.code, "may_have_happened": not error.definite}, status)

    @app.post("/customers", status_code=201)
    async def register(email: Text, name: Text) -> dict[str, str]:
        return {"id": await service.register(email, name)}

    @app.post("/customers/{customer}/notes", status_code=201)
    async def add_note(customer: str, text: Text) -> dict[str, str]:
        return {"id": await service.add_note(customer, text)}

    @app.get("/customers/{customer}/notes")
    async def notes(customer: str) -> list[dict[str, Any]]:
        return rows("SELECT text FROM notes WHERE customer = ? ORDER BY rowid", customer)

    @app.get("/customers/{customer}/history")
    async def history(customer: str) -> list[dict[str, Any]]:
        """The customer's reservations and expiries in all shows, straight from the store."""
        events = client.find(labels=[f"customer:{customer}"])
        return [{"type": event.type, "at": event.timestamp, **event.json()} async for event in events]

    @app.delete("/customers/{customer}", status_code=204)
    async def erase(customer: str) -> None:
        await service.erase(customer)

    @app.post("/shows", status_code=201)
    async def schedule(title: Text, seats: Number) -> dict[str, str]:
        return {"id": await service.schedule(title, seats)}

    @app.post("/shows/{show}/bookings", status_code=201)
    async def reserve(show: str, seat: Number, customer: Text) -> dict[str, str]:
        return {"id": await service.reserve(show, seat, customer)}

    @app.post("/shows/{show}/bookings/{booking}/payment", status_code=204)
    async def pay(show: str, booking: str) -> None:
        await service.pay(show, booking)

    @app.get("/shows/{show}/bookings")
    async def bookings(show: str) -> list[dict[str, Any]]:
        return rows(
            "SELECT seat, status, name FROM bookings JOIN customers ON customers.id = customer"
            " WHERE show = ? ORDER BY seat, bookings.rowid",
            show,
        )

    @app.post("/read-model/rebuild", status_code=202)
    async def rebuild() -> None:
        await projection.rebuild(read_model.clear)

    return app


def stop_process(projecting: asyncio.Task[None]) -> None:
    """Make the server shut down, which then raises the projection's error."""
    signal.raise_signal(signal.SIGTERM)


if __name__ == "__main__":
    file = Path(os.environ.get("DATABASE_FILE", "booking.db")).absolute()
    addresses = sys.argv[1:] or ["rocksdb://" + quote(str(file.with_suffix(".events")))]
    secret = os.environ.get("ALLSOURCE_SECRET", "change-me-clients-of-three-nodes")
    app = create_app(Client(addresses, secret=secret), file)
    uvicorn.run(app, port=int(os.environ.get("PORT", "8000")))
