"""Publishes each argument as a message, and resends to the next node until it is accepted."""

import itertools
import sys
import time
import uuid
from collections import deque
from contextlib import closing

from proton import Delivery, Message, ProtonException, symbol
from proton.reactor import SenderOption
from proton.utils import BlockingConnection, LinkDetached

URLS = ["amqp://127.0.0.1:5672", "amqp://127.0.0.1:5673", "amqp://127.0.0.1:5674"]
OPTIONS = {"heartbeat": 5, "timeout": 15}
TEMPORARY = {"amqp:link:detach-forced", "amqp:resource-limit-exceeded", "amqp:internal-error"}


class Producer(SenderOption):
    def apply(self, sender):
        sender.properties = {symbol("posthouse:producer"): "shop"}


def send(sender, message):
    """Returns only if the message was accepted."""
    delivery = sender.send(message, error_states=[])
    if delivery.remote_state == Delivery.ACCEPTED:
        return
    error = delivery.remote.condition
    if error and "retry-after-ms" not in (error.info or {}):
        sys.exit(f"rejected: {error}")
    raise ProtonException(f"not accepted: {error}")


# Each message gets its ID once, so that it has the same one when it is sent again.
pending = deque(Message(id=uuid.uuid4(), body=order.encode(), inferred=True, durable=True) for order in sys.argv[1:])
urls = itertools.cycle(URLS)
while pending:
    url = next(urls)
    try:
        with closing(BlockingConnection(url, **OPTIONS)) as connection:
            sender = connection.create_sender("orders", options=Producer())
            while pending:
                send(sender, pending[0])
                print("accepted:", pending.popleft().body.decode())
    except ProtonException as error:
        if isinstance(error, LinkDetached) and error.condition not in TEMPORARY:
            sys.exit(str(error))  # for example, the user may not send to the address
        print(f"leaving {url}: {error}", file=sys.stderr)
        time.sleep(0.5)
