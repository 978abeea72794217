"""Ships the orders in the queue. After SIGTERM, it completes the current order and exits."""

import signal
import threading

from stores import query, queue

stopping = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopping.set())

while not stopping.is_set():
    if entry := queue.brpop("orders", timeout=1):
        order = int(entry[1])
        query("UPDATE orders SET status = 'shipped' WHERE id = %s", order)
        print(f"shipped order {order}")
