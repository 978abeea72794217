"""Places orders at a fixed rate, and prints "ID ok" or "ID failed" for each: client.py URL ORDERS-PER-SECOND

Each order has a photo, which is large while the file "large-photos" exists.
"""

import os
import sys
import threading
import time
from http.client import HTTPException
from urllib.request import ProxyHandler, build_opener

DURATION_MAX_SECONDS = 20 * 60
TIMEOUT_SECONDS = 2
SMALL_PHOTO_BYTES = 1 << 10
LARGE_PHOTO_BYTES = 3 << 20
url, rate = sys.argv[1], int(sys.argv[2])
opener = build_opener(ProxyHandler({}))


def place(order):
    photo_bytes = LARGE_PHOTO_BYTES if os.path.exists("large-photos") else SMALL_PHOTO_BYTES
    try:
        opener.open(f"{url}/{order}/{photo_bytes}", data=b"", timeout=TIMEOUT_SECONDS).close()
        result = "ok"
    except (OSError, HTTPException):
        result = "failed"
    os.write(1, f"{order} {result}\n".encode())


start = time.monotonic()
for order in range(DURATION_MAX_SECONDS * rate):
    time.sleep(max(0, start + order / rate - time.monotonic()))
    threading.Thread(target=place, args=(order,)).start()
