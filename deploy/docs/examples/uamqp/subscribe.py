"""Receives from the durable subscription billing, and fails over between nodes."""

import itertools
import sys
import time
from contextlib import suppress
from pathlib import Path

import uamqp
from uamqp import authentication, constants, errors

NODES = ["127.0.0.1:5671"]  # list every node of your cluster


def login(node):
    host, port = node.split(":")
    password = Path("billing.password").read_text().strip()
    return authentication.SASLPlain(host, "billing", password, port=int(port), verify="certs/ca.crt")


def consume(node):
    with uamqp.ReceiveClient(f"amqps://{node}/orders", auth=login(node), auto_complete=False, prefetch=1,
                             link_properties={b"posthouse:subscription": b"billing"}) as client:
        # uAMQP cannot tell a frozen node from a quiet one, so move on after 10 seconds without a message.
        while batch := client.receive_message_batch(timeout=10000):
            for message in batch:
                try:
                    print("received:", message)  # do the work here
                except Exception as error:
                    print(f"failed: {error!r}", file=sys.stderr)
                    message.modify(True, False)  # delivery-failed, but not undeliverable-here: it comes again
                else:
                    message.accept()


with suppress(KeyboardInterrupt):
    for node in itertools.cycle(NODES):
        try:
            consume(node)
        except (errors.AMQPError, TimeoutError) as error:
            if getattr(error, "condition", None) == constants.ErrorCodes.LinkStolen:
                sys.exit("another subscriber has taken over")
            print(f"leaving {node}: {error}", file=sys.stderr)
            time.sleep(0.5)
