"""A stand-in for a payment and mail provider. It acts on every call, whatever its key, and loses some on purpose.

POST /charges/KEY makes a charge and returns its id, GET /charges/KEY lists the ids of that key, and GET /charges lists
all charges. /mails works the same way. It declines more than 90,000 cents with status 402.
It listens on PROVIDER_URL and keeps its books in provider.db.
"""

import argparse
import json
import os
import random
import sqlite3
from urllib.parse import urlsplit

from aiohttp import web

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--lose-requests", type=float, default=0, help="share of calls that fail before they act")
parser.add_argument("--lose-responses", type=float, default=0, help="share of calls that act and then fail")
parser.add_argument("--seed", type=int)
options = parser.parse_args()
rng, routes = random.Random(options.seed), web.RouteTableDef()

books = sqlite3.connect("provider.db", isolation_level=None)
books.executescript("""
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = OFF;
    CREATE TABLE IF NOT EXISTS entries (id integer PRIMARY KEY, kind text, key text, body text);
    CREATE INDEX IF NOT EXISTS by_key ON entries (kind, key);
""")


@routes.post("/{kind:charge|mail}s/{key}")
async def act(request: web.Request) -> web.Response:
    entry = {**request.match_info, "body": json.dumps(await request.json())}
    if rng.random() < options.lose_requests:
        raise web.HTTPGatewayTimeout
    if (await request.json())["cents"] > 90_000:
        raise web.HTTPPaymentRequired
    number = books.execute("INSERT INTO entries VALUES (NULL, :kind, :key, :body)", entry).lastrowid
    if rng.random() < options.lose_responses:
        raise web.HTTPGatewayTimeout
    return web.json_response(f"{entry['kind']}-{number}")


@routes.get("/{kind:charge|mail}s/{key}")
async def find(request: web.Request) -> web.Response:
    found = books.execute("SELECT kind, id FROM entries WHERE kind = :kind AND key = :key", request.match_info)
    return web.json_response([f"{kind}-{number}" for kind, number in found])


@routes.get("/{kind:charge|mail}s")
async def list_all(request: web.Request) -> web.Response:
    found = books.execute("SELECT * FROM entries WHERE kind = :kind ORDER BY id", request.match_info)
    return web.json_response(
        [{"id": f"{kind}-{number}", "key": key, "order": json.loads(body)} for number, kind, key, body in found]
    )


app, address = web.Application(), urlsplit(os.environ["PROVIDER_URL"])
app.add_routes(routes)
web.run_app(app, host=address.hostname, port=address.port)
