"""The HTML report of a real drill, in a real browser."""

import asyncio
import json
import signal
import subprocess

from playwright.async_api import async_playwright

from allsource.cli.drill.checks import KINDS
from integration.chromium import launch_options
from integration.harness import CLIENT_SECRET, PATIENCE_S, SECRET, Clusters
from tests.support.command_line import ALLSOURCE, allsource

BACKGROUND = "getComputedStyle(document.body).backgroundColor"


async def test_a_browser_shows_the_report_of_a_drill(clusters: Clusters, tmp_path) -> None:
    options = launch_options()
    path, config = tmp_path / "drill.html", clusters.config(3, partitions=6)
    done = await asyncio.to_thread(
        allsource, "drill", "kill-node", "--config", config, "--rounds", "1", "--json", "--report", path
    )
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    (victim,) = report["rounds"][0]["victims"]
    assert SECRET not in path.read_text()
    assert CLIENT_SECRET not in path.read_text()
    async with async_playwright() as playwright, await playwright.chromium.launch(**options) as browser:
        page, logged, requested = await browser.new_page(java_script_enabled=False), [], []
        page.on("console", lambda message: logged.append(message.text))
        page.on("request", lambda request: requested.append(request.url))
        await page.goto(path.as_uri())
        assert await page.get_by_role("heading", level=1).inner_text() == "Passed"
        assert await page.get_by_role("cell", name="Passed").count() == len(KINDS)
        text = await page.inner_text("body")
        for fact in (f"seed {report['seed']}", f"{victim} killed", f"{report['writes']['acknowledged']:,}"):
            assert fact in text
        for shape in ("path.outage", "path.slowest", "path.led.node-0", "path.led.node-2", "path.down"):
            assert await page.locator(shape).evaluate_all("all => all.some(one => one.getBBox().width)"), (
                shape
            )

        light = await page.evaluate(BACKGROUND)
        await page.emulate_media(color_scheme="dark")
        assert await page.evaluate(BACKGROUND) != light
        await page.set_viewport_size({"width": 390, "height": 800})
        assert await page.evaluate("document.documentElement.scrollWidth") <= 390
        assert (logged, requested) == ([], [path.as_uri()])


async def test_an_interrupted_drill_writes_its_report(clusters: Clusters, tmp_path) -> None:
    path, config = tmp_path / "drill.html", clusters.config(3, partitions=6)
    drill = await asyncio.create_subprocess_exec(
        *ALLSOURCE, "drill", "stop-node", "--config", str(config), "--rounds", "1000",
        "--report", str(path), stderr=subprocess.PIPE,
    )  # fmt: skip
    try:
        async with asyncio.timeout(PATIENCE_S):
            while b"round 1/" not in (line := await drill.stderr.readline()):
                assert line, "the drill ended by itself"
    finally:
        drill.terminate()
        _, err = await drill.communicate()
    assert drill.returncode == 128 + signal.SIGINT, err
    assert "<h1>Interrupted</h1>" in path.read_text()
    assert "Round 1: " in path.read_text()
