"""A request/reply client and server modeled on the examples of python3-qpid-proton, with default settings.

rpc.py serve URL ADDRESS         replies to each request in uppercase, on an anonymous link, until killed
rpc.py call URL ADDRESS COUNT    sends COUNT requests with one dynamic reply address and prints the number of correct replies
"""
import sys

from proton import Message
from proton.handlers import MessagingHandler
from proton.reactor import Container
from proton.utils import BlockingConnection, SyncRequestResponse


class Server(MessagingHandler):
    def __init__(self, url, address):
        super().__init__()
        self.url, self.address = url, address

    def on_start(self, event):
        self.connection = event.container.connect(self.url)
        self.requests = event.container.create_receiver(self.connection, self.address)
        self.replies = event.container.create_sender(self.connection, None)

    def on_link_opened(self, event):
        if event.link == self.replies:
            print("ready", flush=True)

    def on_message(self, event):
        m = event.message
        self.replies.send(Message(address=m.reply_to, body=m.body.upper(), correlation_id=m.correlation_id))

    def on_link_error(self, event):
        sys.exit("link: %s" % event.link.remote_condition)

    def on_transport_error(self, event):
        sys.exit("transport: %s" % event.transport.condition)


def call(url, address, count):
    client = SyncRequestResponse(BlockingConnection(url, timeout=30), address)
    answered = 0
    for i in range(count):
        answered += client.call(Message(body="request %d" % i)).body == "REQUEST %d" % i
    client.connection.close()
    print("answered", answered, "by", client.reply_to)


if sys.argv[1] == "serve":
    Container(Server(sys.argv[2], sys.argv[3])).run()
else:
    call(sys.argv[2], sys.argv[3], int(sys.argv[4]))
