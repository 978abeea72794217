"""The shop. `POST /ID/BYTES` stores an order with a photo of that size, and `GET /` lists the complete orders."""

import os
import socket
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg2

# This directory is in no volume, which is a common mistake.
PHOTOS = "/photos"
address = None


def connect():
    """Opens a new connection. Looks up the name only after a failure, because Docker's DNS stops with its daemon."""
    global address
    if address:
        with suppress(psycopg2.OperationalError):
            return psycopg2.connect(host=address, user="postgres", connect_timeout=2)
    address = socket.gethostbyname("db")
    return psycopg2.connect(host=address, user="postgres", connect_timeout=2)


class Shop(BaseHTTPRequestHandler):
    def do_POST(self):
        order, photo_bytes = map(int, self.path.split("/")[1:])
        with closing(connect()) as db:
            if photo_bytes:
                with open(f"{PHOTOS}/{order}", "wb") as photo:
                    os.posix_fallocate(photo.fileno(), 0, photo_bytes)
            db.cursor().execute("INSERT INTO orders VALUES (%s, %s)", (order, photo_bytes > 0))
            db.commit()
        self.respond("")

    def do_GET(self):
        with closing(connect()) as db:
            rows = db.cursor()
            rows.execute("SELECT id, has_photo FROM orders")
            complete = [order for order, has_photo in rows if not has_photo or os.path.exists(f"{PHOTOS}/{order}")]
        self.respond("".join(f"{order}\n" for order in complete))

    def respond(self, text):
        self.send_response_only(200)
        self.send_header("Content-Length", len(text))
        self.end_headers()
        self.wfile.write(text.encode())


os.makedirs(PHOTOS, exist_ok=True)
server = ThreadingHTTPServer(("", 8000), Shop)
# A trace for each failed request would only fill the log.
server.handle_error = lambda *_: None
server.serve_forever()
