"""In the FastAPI example, the console leads from a renewal's invoice to the request that subscribed."""

from pathlib import Path
from uuid import uuid4

import httpx
from playwright.sync_api import Page, expect

from integration.billing import Caller, Release, months_ago, until
from integration.console.nodes import Nodes
from tests.storage.postgres_server import PostgresServer


def test_a_renewals_invoice_leads_back_to_the_request(
    page: Page, cluster: Nodes, server: PostgresServer, tmp_path: Path
) -> None:
    customer = f"/customers/{uuid4()}"
    with Release(cluster, server, tmp_path) as release, httpx.Client(trust_env=False) as http:
        release.run("alembic", "upgrade", "head")
        release.start("api", "worker")
        send = Caller(http, release.url).send
        send("PUT", customer, {"email": f"{uuid4()}@example.com"})
        started = send("POST", f"{customer}/subscriptions", {"plan": "pro", "since": months_ago(2)})
        (third,) = until(lambda: send("GET", f"{customer}/invoices")[2:], "the second renewal")

    page.goto(cluster.url(f"/stream?id=invoice-{third['invoice']}&open=1"))
    section = page.get_by_role("region", name="Causes and effects")
    this, causes, effects = (
        section.get_by_role("list", name=name, exact=True)
        for name in ("This event", "Causes, oldest first", "Effects")
    )
    expect(this).to_contain_text("InvoiceIssued")
    for chain in (
        ["SubscriptionStarted", "RenewalDue", "RenewalDue"],
        ["SubscriptionStarted", "RenewalDue"],
    ):
        expect(causes.get_by_role("link")).to_have_count(len(chain))
        expect(causes.get_by_role("link")).to_contain_text(chain)
        causes.get_by_role("link").last.click()
    expect(causes.get_by_role("link")).to_have_count(1)
    causes.get_by_role("link", name="SubscriptionStarted").click()

    expect(this).to_contain_text(f"subscription-{started['id']}")
    expect(this).to_contain_text(f"POST {customer}/subscriptions")
    expect(effects.get_by_role("link", name="InvoiceIssued")).to_have_count(3)
