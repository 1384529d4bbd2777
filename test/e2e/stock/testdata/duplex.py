"""Publishes ten numbers a second to a queue, and consumes them on the same connection.

Errors and reconnection are left to Proton's defaults. Like a log forwarder, it never repeats a message that has an outcome.

usage: duplex.py HOST:PORT QUEUE COUNT
"""
import sys

from proton import Message
from proton.handlers import MessagingHandler
from proton.reactor import Container


class Duplex(MessagingHandler):
    def on_start(self, event):
        self.unsent = list(range(1, int(sys.argv[3]) + 1))
        self.unsettled = {}  # by delivery tag
        self.container = event.container
        connection = self.container.connect(sys.argv[1])
        self.container.create_receiver(connection, sys.argv[2])
        self.sender = self.container.create_sender(connection, sys.argv[2])
        self.container.schedule(0.1, self)

    def on_timer_task(self, event):
        if self.unsent and self.sender.credit > 0:
            number = self.unsent.pop(0)
            self.unsettled[self.sender.send(Message(body=number)).tag] = number
        self.container.schedule(0.1, self)

    def on_settled(self, event):
        if event.link.is_sender:
            self.unsettled.pop(event.delivery.tag, None)

    def on_disconnected(self, event):
        self.unsent[:0] = self.unsettled.values()
        self.unsettled.clear()

    def on_message(self, event):
        print("received", event.message.body)


Container(Duplex()).run()
