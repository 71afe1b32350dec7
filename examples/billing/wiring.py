"""Configuration, start-up and shutdown, the context of a request, and the statuses of errors."""

import os
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, asynccontextmanager
from typing import Annotated, cast

import handlers
from fastapi import Depends, FastAPI, Request
from fastapi.responses import JSONResponse
from httpx import AsyncClient
from service import Billing, Refused
from sqlalchemy.ext.asyncio import create_async_engine
from starlette.types import Scope

import allsource
from allsource import AllsourceError, Client, InvalidRequest, NotFound, WrongExpectedVersion
from allsource.typed import KeyReused

STATUS = {InvalidRequest: 400, NotFound: 404, Refused: 409, WrongExpectedVersion: 412, KeyReused: 422}


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    engine = create_async_engine(os.environ["DATABASE_URL"], pool_pre_ping=True)
    store = os.environ.get("ALLSOURCE_NODES") or os.environ["DATABASE_URL"]
    async with Client(store.split(","), secret=os.getenv("ALLSOURCE_SECRET", ""), causation=True) as client:
        app.state.billing = Billing(client, engine)
        yield
    await engine.dispose()


async def worker() -> AsyncIterator[list[object]]:
    async with lifespan(app), AsyncClient() as http:
        billing, url = app.state.billing, os.environ.get("WEBHOOK_URL")
        hooks = [handlers.webhook(billing, http, url)] if url else []
        yield [handlers.renewals(billing), handlers.read_model(billing), handlers.report(billing), *hooks]


def in_request(scope: Scope) -> AbstractContextManager[None]:
    return allsource.context(metadata={"request": f"{scope.get('method', 'GET')} {scope['path']}"})


async def billing_of(request: Request) -> Billing:
    return cast(Billing, request.app.state.billing)


async def failed(request: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"error": str(error)}, STATUS.get(type(error), 503))


Service = Annotated[Billing, Depends(billing_of)]
app = FastAPI(lifespan=lifespan, exception_handlers={AllsourceError: failed, Refused: failed})
app.add_middleware(allsource.ContextMiddleware, context=in_request)
