"""Exchanges a message with itself over a WebSocket: Proton's engine, whose bytes another library carries."""
import json
import ssl
import sys

import websocket
from proton import Collector, Connection, Delivery, Endpoint, Event, Message, Transport

url, ca, user, password, address, size = sys.argv[1:]
socket = websocket.create_connection(url, subprotocols=["amqp"], timeout=30, sslopt={"ca_certs": ca, "cert_reqs": ssl.CERT_REQUIRED})

connection, transport, events = Connection(), Transport(), Collector()
connection.container, connection.user, connection.password = "overweb", user, password
connection.collect(events)
transport.sasl().allowed_mechs("PLAIN")
transport.sasl().allow_insecure_mechs = True  # the engine does not know of the TLS beneath
transport.bind(connection)
connection.open()
session = connection.session()
session.open()
receiver = session.receiver("in")
receiver.source.address = address
receiver.open()
receiver.flow(1)
sender = session.sender("out")
sender.target.address = address
sender.open()

body = "x" * int(size)
sent, outcome, same = False, None, None


def handle(event):
    global sent, outcome, same
    if event.type == Event.LINK_FLOW and sender.credit and not sent and receiver.state & Endpoint.REMOTE_ACTIVE:
        sent = True
        sender.delivery("1")
        sender.stream(Message(body=body).encode())
        sender.advance()
    elif event.type == Event.DELIVERY and event.delivery.link == receiver and not event.delivery.partial:
        message = Message()
        message.decode(receiver.recv(event.delivery.pending))
        same = message.body == body
        event.delivery.update(Delivery.ACCEPTED)
        event.delivery.settle()
    elif event.type == Event.DELIVERY and event.delivery.link == sender and event.delivery.updated:
        outcome = str(event.delivery.remote_state)
        connection.close()


def exchange():
    while not connection.state & Endpoint.REMOTE_CLOSED:
        while events.peek():
            handle(events.peek())
            events.pop()
        while transport.pending() > 0:
            out = transport.peek(min(transport.pending(), 10_000))
            socket.send_binary(out)
            transport.pop(len(out))
        kind, data = socket.recv_data()
        if kind != websocket.ABNF.OPCODE_BINARY:
            return "%d %s" % (kind, data)
        while data:
            n = min(len(data), transport.capacity())
            transport.push(data[:n])
            data = data[n:]
    return None


ended = exchange()
socket.close()
print(json.dumps({"ended": ended, "outcome": outcome, "same": same, "product": (connection.remote_properties or {}).get("product")}))
