"""Moves messages between two queues in Proton's transactions, and prints what happens.

Usage: transactions.py HOST:PORT FROM TO
"""
import sys

from proton import Message
from proton.handlers import MessagingHandler, TransactionHandler
from proton.reactor import Container


class Script(MessagingHandler, TransactionHandler):
    """Runs steps(), which yields the name of each event that it waits for."""

    def __init__(self, url, source, target):
        super().__init__(prefetch=0, auto_accept=False)
        self.url, self.source, self.target = url, source, target

    def steps(self, container):
        connection = container.connect(self.url, reconnect=False)

        def declare(settle=False):
            container.declare_transaction(connection, handler=self, settle_before_discharge=settle)
            return (yield "declared").transaction

        def sender(address):
            link = container.create_sender(connection, address)
            while not link.credit:
                yield "sendable"
            return link

        def receive(link):
            link.flow(1)
            event = yield "message"
            print("received", event.message.body, event.message.delivery_count)
            return event.delivery, event.message.body

        def end(action, outcome):
            action()
            event = yield outcome
            condition = event.delivery.remote.condition
            print(outcome, *([condition.name] if condition else []))

        requests = yield from sender(self.source)
        replies = yield from sender(self.target)
        relay = yield from sender(None)

        txn = yield from declare()
        txn.send(requests, Message(body="lost"))
        yield from end(txn.abort, "aborted")
        txn = yield from declare()
        txn.send(requests, Message(body="a"))
        yield from end(txn.commit, "committed")

        # Proton releases an unsettled message after a rollback. For a settled one, the rollback is a failed attempt.
        receiver = container.create_receiver(connection, self.source)
        for settle in False, True:
            txn = yield from declare(settle)
            delivery, body = yield from receive(receiver)
            txn.accept(delivery)
            txn.send(replies, Message(body="lost"))
            yield from end(txn.abort, "aborted")

        txn = yield from declare()
        delivery, body = yield from receive(receiver)
        txn.accept(delivery)
        txn.send(replies, Message(body="lost"))
        txn.send(relay, Message(body="lost", address="$reserved"))
        yield from end(txn.commit, "failed")

        txn = yield from declare()
        for _ in range(2):
            delivery, body = yield from receive(receiver)
            txn.accept(delivery)
            txn.send(replies, Message(body=body.upper()))
            if body == "a":
                requests.send(Message(body="b"))  # any earlier, it could pass the redelivery of "a"
        receiver.close()
        yield "closed"
        yield from end(txn.commit, "committed")

        receiver = container.create_receiver(connection, self.target)
        for _ in range(2):
            delivery, body = yield from receive(receiver)
            self.accept(delivery)
        connection.close()

    def on_start(self, event):
        self.script = self.steps(event.container)
        self.awaited = next(self.script)

    def resume(self, name, event):
        if name == self.awaited:
            self.awaited = None
            try:
                self.awaited = self.script.send(event)
            except StopIteration:
                pass
        elif name != "sendable":
            sys.exit(f"got the event {name}, want {self.awaited}")

    def on_sendable(self, event):
        self.resume("sendable", event)

    def on_message(self, event):
        self.resume("message", event)

    def on_link_closed(self, event):
        self.resume("closed", event)

    def on_transaction_declared(self, event):
        self.resume("declared", event)

    def on_transaction_committed(self, event):
        self.resume("committed", event)

    def on_transaction_aborted(self, event):
        self.resume("aborted", event)

    def on_transaction_commit_failed(self, event):
        self.resume("failed", event)


Container(Script(*sys.argv[1:])).run()
