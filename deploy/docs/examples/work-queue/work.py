"""Takes jobs from a queue, and acknowledges, retries or rejects each job."""

import os
import sys
from contextlib import suppress

from proton import Condition
from proton.handlers import MessagingHandler
from proton.reactor import Container


# A retry needs access to the delivery, so this program uses Proton's event API.
class Worker(MessagingHandler):
    def __init__(self):
        super().__init__(prefetch=0, auto_accept=False)

    def on_start(self, event):
        connection = event.container.connect("amqp://127.0.0.1:5672")
        event.container.create_receiver(connection, "invoices")

    def on_link_opened(self, event):
        # Ask for one job at a time, and leave the others to other workers.
        if not event.receiver.credit:  # Proton keeps unused credit when it reconnects
            event.receiver.flow(1)

    def on_message(self, event):
        job = bytes(event.message.body).decode()
        if not job.startswith("order-"):
            print(f"{job}: rejected")
            event.delivery.local.condition = Condition("posthouse:rejected", "not an order")
            self.reject(event.delivery)
        elif os.path.exists("jammed"):
            print(f"{job}: attempt {event.message.delivery_count + 1} failed")
            event.delivery.local.failed = True  # without this, the attempt does not count
            self.release(event.delivery, delivered=True)
        else:
            print(f"{job}: printed")
            self.accept(event.delivery)
        event.receiver.flow(1)

    def on_link_error(self, event):
        sys.exit(f"cannot receive: {event.link.remote_condition}")

    def on_disconnected(self, event):
        print("disconnected; trying again", file=sys.stderr)
        event.transport.close_head()  # makes Proton reconnect at once


with suppress(KeyboardInterrupt):
    Container(Worker()).run()
