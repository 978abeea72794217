"""Ships new orders. After SIGTERM, it completes the current order and exits."""

import signal
import threading

from stores import query, queue

stopping = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopping.set())

while not stopping.is_set():
    if not queue:
        # Without Redis, the table itself is the queue.
        ship = "UPDATE orders SET status = 'shipped' WHERE status = 'new' RETURNING id"
        for (order,) in query(ship, repeatable=True):
            print(f"shipped order {order}")
        stopping.wait(2)
    elif entry := queue.brpop("orders", timeout=1):
        order = int(entry[1])
        query("UPDATE orders SET status = 'shipped' WHERE id = %s", order, repeatable=True)
        print(f"shipped order {order}")
