"""Publishes each argument as a message."""

import sys
from contextlib import closing

from proton import Delivery, Message
from proton.utils import BlockingConnection

with closing(BlockingConnection("amqp://127.0.0.1:5672")) as connection:
    sender = connection.create_sender("orders")
    for text in sys.argv[1:]:
        # inferred=True sends the body as plain bytes, as the Go client does.
        message = Message(body=text.encode(), inferred=True, durable=True)
        delivery = sender.send(message, error_states=[])  # waits for the outcome
        if delivery.remote_state != Delivery.ACCEPTED:
            sys.exit(f"{delivery.remote_state}: {delivery.remote.condition}")
        print("accepted:", text)
