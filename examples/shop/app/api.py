"""Accepts orders and lists them. After SIGTERM, Gunicorn completes the current requests."""

import json
import os

from stores import query, queue


def handle(request):
    match request["REQUEST_METHOD"], request["PATH_INFO"]:
        case "GET", "/":
            visits = {"visits": queue.incr("visits")} if queue else {}
            return "200 OK", {"shop": os.environ["SHOP_NAME"], **visits}
        case "GET", "/health":
            return "200 OK", {}
        case "GET", "/orders":
            rows = query("SELECT id, item, status FROM orders ORDER BY id", repeatable=True)
            return "200 OK", [dict(zip(["id", "item", "status"], row)) for row in rows]
        case "POST", "/orders":
            item = request["wsgi.input"].read(200).decode()
            [(order,)] = query("INSERT INTO orders (item) VALUES (%s) RETURNING id", item)
            if queue:
                queue.lpush("orders", order)
            return "201 Created", {"id": order}
    return "404 Not Found", {"error": "not found"}


def application(request, start_response):
    status, body = handle(request)
    start_response(status, [("Content-Type", "application/json")])
    return [json.dumps(body).encode() + b"\n"]
