"""Subscribes durably with retention limits, and prints each order and gap."""

from contextlib import closing, suppress

from proton import Terminus, symbol
from proton.reactor import ReceiverOption
from proton.utils import BlockingConnection


class Billing(ReceiverOption):
    def apply(self, receiver):
        receiver.source.durability = Terminus.DELIVERIES
        receiver.source.expiry_policy = Terminus.EXPIRE_NEVER
        receiver.properties = {
            symbol("posthouse:subscription"): "billing",
            symbol("posthouse:max-messages"): 5,
            symbol("posthouse:max-age"): "24h",
        }


def main():
    connection = BlockingConnection("amqp://127.0.0.1:5672")
    with closing(connection), suppress(KeyboardInterrupt):
        receiver = connection.create_receiver("orders", options=Billing())
        limit = receiver.remote_properties["posthouse:max-messages"]
        print("billing keeps up to", int(limit), "messages")
        while True:
            message = receiver.receive(timeout=None)
            if gap := (message.annotations or {}).get("x-opt-posthouse-gap"):
                print(f"gap: {int(gap['messages'])} lost ({', '.join(gap['causes'])})")
            print("received:", bytes(message.body).decode())
            receiver.accept()


main()
