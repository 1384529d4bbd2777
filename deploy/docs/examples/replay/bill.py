"""Adds tax to each order, at the rate that the argument gives in percent."""

import json
import sys
from contextlib import closing, suppress

from proton import Terminus, symbol
from proton.reactor import ReceiverOption
from proton.utils import BlockingConnection


class Billing(ReceiverOption):
    def apply(self, receiver):
        receiver.source.durability = Terminus.DELIVERIES
        receiver.source.expiry_policy = Terminus.EXPIRE_NEVER
        receiver.properties = {symbol("posthouse:subscription"): "billing"}


def main(percent):
    connection = BlockingConnection("amqp://127.0.0.1:5672")
    with closing(connection), suppress(KeyboardInterrupt):
        receiver = connection.create_receiver("orders", options=Billing())
        while True:
            message = receiver.receive(timeout=None)
            try:
                order = json.loads(bytes(message.body))
                number = order["order"]
                total = order["net"] + order["net"] * percent // 100
            except (ValueError, KeyError, TypeError):
                receiver.reject()
                continue
            sequence = int(message.annotations["x-opt-posthouse-sequence"])
            note = "" if message.first_acquirer else " (seen before)"
            print(f"sequence {sequence}: order {number} costs {total}{note}")
            receiver.accept()


if len(sys.argv) != 2:
    sys.exit("usage: bill.py TAX-PERCENT")
main(int(sys.argv[1]))
