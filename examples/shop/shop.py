import os
from typing import Any

import psycopg
from aiohttp import ClientConnectorError, request, web
from comb_worker import Message, NoEffect, Worker, outbox

DATABASE, PROVIDER = os.environ["DATABASE_URL"], os.environ["PROVIDER_URL"]
REMINDER_SECONDS = float(os.environ.get("REMINDER_SECONDS", 7 * 86400))
routes, relay, worker = web.RouteTableDef(), outbox.Relay(DATABASE), Worker()

@routes.put("/orders/{id}")
async def place_order(incoming: web.Request) -> web.Response:
    body = await incoming.json()
    order = {"id": incoming.match_info["id"], "email": body["email"], "cents": body["cents"]}
    async with await psycopg.AsyncConnection.connect(DATABASE) as db:  # one transaction
        new = await db.execute("INSERT INTO orders VALUES (%(id)s, %(email)s, %(cents)s) ON CONFLICT DO NOTHING", order)
        if new.rowcount:
            await outbox.add(db, "orders", order, partition=order["email"], transaction_id=order["id"])
    return web.Response(status=202, text="accepted\n")

async def provider(method: str, path: str, body: object = None) -> Any:
    try:
        async with request(method, PROVIDER + path, json=body) as response:
            if response.status == 402:
                raise NoEffect("the card was declined", permanent=True)
            response.raise_for_status()
            return await response.json()
    except ClientConnectorError as error:  # nothing was sent; after any other error the outcome is unknown
        raise NoEffect("the provider is down", retry_after=1) from error

@worker.effect("orders", group="billing", start="all", timeout=2, grace=4, lease=3)
async def charge(order: dict[str, Any], key: str) -> str:
    return str(await provider("POST", f"/charges/{key}", order))

@charge.lookup
async def find_charges(key: str) -> list[str]:
    return list(await provider("GET", f"/charges/{key}"))

@charge.confirmed
async def mark_paid(message: Message, charge_id: str) -> None:
    order = message.data | {"charge": charge_id}
    async with await psycopg.AsyncConnection.connect(DATABASE) as db:
        await db.execute("UPDATE orders SET paid = true, charge = %(charge)s WHERE id=%(id)s", order)
        await outbox.add(db, "receipts", order, partition=order["email"], transaction_id=order["id"])
        reminder = order | {"reminder": True}
        await outbox.add(db, "receipts", reminder, transaction_id=f"remind/{order['id']}", delay=REMINDER_SECONDS)

@worker.effect("receipts", group="mail", start="all", timeout=2, grace=4, lease=3)
async def send_mail(order: dict[str, Any], key: str) -> str:
    return str(await provider("POST", f"/mails/{key}", order))

@send_mail.lookup
async def find_mails(key: str) -> list[str]:
    return list(await provider("GET", f"/mails/{key}"))

@charge.failed
async def cancel_order(message: Message, reason: str) -> None:
    async with await psycopg.AsyncConnection.connect(DATABASE) as db:
        await db.execute("UPDATE orders SET cancelled = %s WHERE id = %s", [reason, message.data["id"]])

@worker.schedule("reports", cron="0 2 * * *", timezone="Europe/Rome")
async def report(message: Message) -> None:
    async with await psycopg.AsyncConnection.connect(DATABASE) as db:
        print("sales:", await (await db.execute("SELECT sum(cents) FROM orders WHERE paid")).fetchone(), flush=True)

if __name__ == "__main__":
    with psycopg.connect(DATABASE) as db:
        db.execute("""CREATE TABLE IF NOT EXISTS orders (id text PRIMARY KEY,
            email text NOT NULL, cents int NOT NULL, paid bool DEFAULT false, charge text, cancelled text)""")
        outbox.create_table(db)
    app = web.Application()
    app.add_routes(routes)
    web.run_app(app, host="127.0.0.1", port=int(os.environ["SHOP_PORT"]))
