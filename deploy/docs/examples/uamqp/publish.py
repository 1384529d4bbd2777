"""Publishes each argument as a message, and resends to the next node until it is accepted."""

import itertools
import sys
import time
import uuid
from collections import deque
from pathlib import Path

import uamqp
from uamqp import authentication, constants, errors
from uamqp.message import MessageProperties

NODES = ["127.0.0.1:5671"]  # list every node of your cluster


def login(node):
    host, port = node.split(":")
    password = Path("billing.password").read_text().strip()
    return authentication.SASLPlain(host, "billing", password, port=int(port), verify="certs/ca.crt")


def publish(node, pending):
    with uamqp.SendClient(f"amqps://{node}/orders", auth=login(node), idle_timeout=5000, msg_timeout=15000,
                          receive_settle_mode=constants.ReceiverSettleMode.ReceiveAndDelete,
                          error_policy=errors.ErrorPolicy(max_retries=0),
                          link_properties={b"posthouse:producer": b"shop"}) as client:
        while pending:
            message_id, order = pending[0]
            client.send_message(uamqp.Message(order.encode(), properties=MessageProperties(message_id=message_id)))
            print("accepted:", order)
            pending.popleft()


# Each order gets its ID once, so that it has the same one when it is sent again.
pending = deque((str(uuid.uuid4()), order) for order in sys.argv[1:])
nodes = itertools.cycle(NODES)
while pending:
    node = next(nodes)
    try:
        publish(node, pending)
    except (errors.AMQPError, errors.MessageException, TimeoutError) as error:
        print(f"leaving {node}: {error}", file=sys.stderr)
        time.sleep(0.5)
