"""Microsoft's uAMQP, an AMQP 1.0 stack of its own: it publishes and subscribes over TLS, and says what it sees in lines of JSON.

    uamqp_client.py HOST PORT CA USER PASSWORD

The library names its links itself, and always closes them: so a durable subscription is known by one property of the link, and kept by another.
"""

import json
import sys
import threading

import uamqp
from uamqp import address, authentication, constants, errors

host, port, ca, user, password = sys.argv[1:]


def tell(what, **more):
    print(json.dumps(dict(what=what, **more)), flush=True)


def login():
    return authentication.SASLPlain(host, user, password, port=int(port), verify=ca)


def url(name):
    return "amqps://%s:%s/%s" % (host, port, name)


def publish(name, *bodies):
    """Each message by itself, with what becomes of it."""
    # By default the library asks for settlement in two steps (rcv-settle-mode second), and then does not take the second. It also tries
    # again what was refused, three times.
    client = uamqp.SendClient(url(name), auth=login(), receive_settle_mode=constants.ReceiverSettleMode.ReceiveAndDelete, error_policy=errors.ErrorPolicy(max_retries=0))
    outcomes = []
    for body in bodies:
        message = uamqp.Message(body, properties=uamqp.message.MessageProperties(message_id="id", subject="s"), application_properties={b"n": len(body)})
        message.on_send_complete = lambda result, error: outcomes.append([result.name, str(getattr(error, "condition", ""))])
        try:
            client.send_message(message)
        except errors.ClientMessageError:
            pass
    client.close()
    return outcomes


def receive(client, count):
    got = []
    while len(got) < count:
        got += client.receive_message_batch(max_batch_size=count - len(got), timeout=20000) or sys.exit("nothing comes")
    return got


def attach(client):
    client.open()
    while not client.client_ready():
        client.do_work()


def seen(message):
    return [len(b"".join(message.get_data())), message.application_properties[b"n"], (message.header.delivery_count or 0) if message.header else 0]


def direct():
    """A subscriber's outcomes, as its publisher hears them; the library has no name for released and modified there."""
    client = uamqp.ReceiveClient(url("uamqp.direct"), auth=login(), auto_complete=False, prefetch=10)
    attach(client)
    outcomes = []
    publisher = threading.Thread(target=lambda: outcomes.extend(publish("uamqp.direct", b"x", b"x" * 200000, b"", b"x")))
    publisher.start()
    for settle in (lambda m: m.accept(), lambda m: m.accept(), lambda m: m.accept(), lambda m: m.reject(condition=b"amqp:not-allowed", description=b"no")):
        message, = receive(client, 1)
        tell("direct", seen=seen(message))
        settle(message)
    while publisher.is_alive():
        client.do_work()
    client.close()
    tell("outcomes", outcomes=outcomes)


def subscriber():
    source = address.Source(url("uamqp.kept"))
    source.durable, source.expiry_policy = True, b"never"
    return uamqp.ReceiveClient(source, auth=login(), auto_complete=False, prefetch=10,
                               link_properties={b"posthouse:subscription": b"uamqp"})


def kept():
    """A subscription that keeps what comes while its subscriber is away."""
    client = subscriber()
    attach(client)
    client.close()
    tell("published", outcomes=publish("uamqp.kept", b"1", b"22", b"333"))
    client = subscriber()
    first, second, third = receive(client, 3)
    tell("kept", seen=[seen(m) for m in (first, second, third)])
    first.accept()
    second.release()
    third.modify(True, False)
    again = receive(client, 2)
    tell("again", seen=[seen(m) for m in again])
    for m in again:
        m.accept()
    client.close()


direct()
kept()
