"""Requests that store metadata sync it in a thread, so that a slow disk does not stop the event loop."""

import asyncio
import threading

import aiohttp
import pytest

from allsource.config.admin_key import signed_headers
from allsource.storage.rocksdb.opening import Opened
from tests.support.nodes import DEADLINE_S, running


@pytest.mark.parametrize(("path", "body"), [("/v1/backup/done", b'{"age_s": 1}'), ("/v1/scavenge", b"")])
async def test_the_response_waits_for_the_sync_and_the_loop_does_not(tmp_path, monkeypatch, path, body):
    sync, began, may_end = Opened.sync, threading.Event(), threading.Event()

    def slow_sync(opened):
        assert threading.current_thread() is not threading.main_thread()
        began.set()
        may_end.wait(DEADLINE_S)
        sync(opened)

    async with running(tmp_path, 1) as nodes, aiohttp.ClientSession() as http:
        url = f"http://127.0.0.1:{nodes.settings.node('n1').http_port}{path}"
        headers = signed_headers(nodes.settings.secret, "POST", path, body)
        with monkeypatch.context() as patch:
            patch.setattr(Opened, "sync", slow_sync)
            posting = asyncio.ensure_future(http.post(url, data=body, headers=headers))
            try:
                assert await asyncio.to_thread(began.wait, DEADLINE_S)
                assert (await nodes.http("n1", "/health/live"))[0] == 200
                assert not posting.done()
            finally:
                may_end.set()
            async with await posting as response:
                assert response.ok
