"""`ContextMiddleware`: all code of a request has its context, and none has that of another request."""

import asyncio
import socket

import httpx
import pytest
import uvicorn
from fastapi import BackgroundTasks, Depends, FastAPI, Request
from fastapi.responses import Response, StreamingResponse

from allsource import ContextMiddleware, InvalidRequest, context
from allsource.common.appending.contexts import CONTEXT, check_decided


def labels():
    current = CONTEXT.get()
    return None if current is None else " ".join(current.labels)


def of_customer(scope):
    return context(labels=[scope["query_string"].decode()])


def shop(seen):
    def note(place):
        seen[place] = labels()

    async def user():
        with context(labels=["user"]):
            yield

    def in_thread():
        note("def dependency")
        with context(labels=["thread"]):
            yield

    async def handle(request, error):
        note(type(error).__name__)
        return Response(status_code=409)

    app = FastAPI(
        dependencies=[Depends(in_thread), Depends(user)],
        exception_handlers={KeyError: handle, Exception: handle},
    )

    @app.get("/work")
    def work(tasks: BackgroundTasks):
        def body():
            note("body")
            yield b""

        note("endpoint")
        tasks.add_task(note, "background")
        return StreamingResponse(body())

    @app.post("/upload")
    async def upload(request: Request):
        await request.body()

    @app.get("/fail/{is_known}")
    async def fail(is_known: bool):
        raise KeyError if is_known else RuntimeError

    return app


async def test_all_code_of_a_request_has_its_context_and_not_the_callers():
    seen = {}
    app = ContextMiddleware(shop(seen), of_customer)
    transport = httpx.ASGITransport(app, raise_app_exceptions=False)
    async with httpx.AsyncClient(transport=transport, base_url="http://shop") as http:
        with context(labels=["caller"]):
            for path in ("work", "fail/true", "fail/false"):
                await http.get(f"/{path}?ada")
                assert labels() == "caller"
    assert seen == {
        **dict.fromkeys(["def dependency", "KeyError", "RuntimeError"], "ada"),
        **dict.fromkeys(["endpoint", "body", "background"], "ada user"),
    }


async def test_a_block_within_a_request_covers_its_tasks_until_the_request_ends():
    seen, tasks, app = [], [], FastAPI()
    has_left_block, has_responded = asyncio.Event(), asyncio.Event()

    async def append_after(moment):
        await moment.wait()
        check_decided(CONTEXT.get())
        with context(labels=["work"]):
            seen.append(labels())

    @app.middleware("http")
    async def of_user(request, call_next):
        with context(labels=["user"]):
            response = await call_next(request)
        has_left_block.set()
        return response

    @app.get("/")
    async def work(background: BackgroundTasks):
        background.add_task(append_after, has_left_block)
        tasks.append(asyncio.create_task(append_after(has_responded)))

    transport = httpx.ASGITransport(ContextMiddleware(app))
    async with httpx.AsyncClient(transport=transport, base_url="http://shop") as http:
        await http.get("/")
    has_responded.set()
    with pytest.raises(InvalidRequest):
        await tasks[0]
    assert seen == ["user work"]


async def request_after_upload(app, target, status):
    """Send Ada's upload and another request over one connection to uvicorn."""
    server = uvicorn.Server(uvicorn.Config(app, log_config=None, lifespan="off"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        serving = asyncio.create_task(server.serve([listener]))
        try:
            reader, writer = await asyncio.open_connection(*listener.getsockname())
            # The server starts a pipelined request while it sends the response to the one before.
            writer.write(
                b"POST /upload?ada HTTP/1.1\r\nHost: shop\r\nContent-Length: 200000\r\n\r\n"
                + bytes(200_000)
                + f"GET {target} HTTP/1.1\r\nHost: shop\r\n\r\n".encode()
            )
            await reader.readuntil(b" %d " % status)
            writer.close()
        finally:
            server.should_exit = True
            await serving


@pytest.mark.parametrize(("is_known", "expected"), [(True, "bob"), (False, None)])
async def test_uvicorn_passes_no_context_to_the_next_request_of_a_connection(is_known, expected):
    seen = {}
    app = shop(seen)
    app.add_middleware(ContextMiddleware, context=of_customer)
    await request_after_upload(app, f"/fail/{is_known}?bob", 409)
    assert seen["KeyError" if is_known else "RuntimeError"] == expected


async def test_without_the_middleware_a_requests_block_gets_no_labels_of_the_request_before():
    seen = []

    async def app(scope, receive, send):
        with of_customer(scope):
            seen.append(labels())
            while (await receive()).get("more_body"):
                pass
            await send({"type": "http.response.start", "status": 200 + len(seen)})
            await send({"type": "http.response.body"})

    await request_after_upload(app, "/?bob", 202)
    assert seen == ["ada", "bob"]


@pytest.mark.parametrize(("kind", "expected"), [("http", None), ("websocket", None), ("lifespan", "outer")])
@pytest.mark.parametrize("function", [None, lambda scope: None])
async def test_only_the_lifespan_and_the_server_keep_the_outer_context(kind, expected, function):
    seen = []

    async def server(*message):
        seen.append(labels())

    async def app(scope, receive, send):
        seen.append(labels())
        await receive()
        await send({})

    with context(labels=["outer"]):
        await ContextMiddleware(app, function)({"type": kind}, server, server)
    assert seen == [expected, "outer", "outer"]


@pytest.mark.parametrize("wrong", [context(labels=["a"]), asyncio.sleep, {"actor": "ada"}])
def test_the_context_must_be_a_plain_function(wrong):
    with pytest.raises(InvalidRequest):
        ContextMiddleware(FastAPI(), wrong)
