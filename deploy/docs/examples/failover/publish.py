"""Publishes two orders per second, and fails over between nodes."""

import itertools
import sys
import time
import uuid
from contextlib import closing, suppress

from proton import Delivery, Message, ProtonException, symbol
from proton.reactor import SenderOption
from proton.utils import BlockingConnection

URLS = ["amqp://127.0.0.1:5672", "amqp://127.0.0.1:5673", "amqp://127.0.0.1:5674"]
PRODUCER = f"shop-{uuid.uuid4()}"  # new for each run, because the IDs start at 1 again


class Producer(SenderOption):
    def apply(self, sender):
        sender.properties = {symbol("posthouse:producer"): PRODUCER}


def publish(sender, n):
    message = Message(id=str(n), body=f"order {n}".encode(), inferred=True, durable=True)
    delivery = sender.send(message, error_states=[])
    if delivery.remote_state == Delivery.ACCEPTED:
        return
    error = delivery.remote.condition
    if error and "retry-after-ms" not in (error.info or {}):
        sys.exit(f"order {n} can never be accepted: {error}")
    raise ProtonException(f"order {n} was not accepted: {error}")


n = 1
with suppress(KeyboardInterrupt):
    for url in itertools.cycle(URLS):
        try:
            # With heartbeat=5, the connection fails when the node is silent for 5 seconds.
            with closing(BlockingConnection(url, heartbeat=5, timeout=15)) as connection:
                sender = connection.create_sender("orders", options=Producer())
                while True:
                    publish(sender, n)
                    print("order", n, "accepted at", url)
                    n += 1  # only now, so that the next node gets an unconfirmed order again
                    time.sleep(0.5)
        except ProtonException as error:
            print(f"leaving {url}: {error}", file=sys.stderr)
            time.sleep(0.5)
