"""Exercises the AMQP 1.0 driver of oslo.messaging with calls, casts, fanouts and notifications, as OpenStack services do.

oslo.py serve URL TOPIC NAME          run an RPC server and a notification listener; print each cast and notification
oslo.py use URL TOPIC COUNT           call, cast and notify COUNT times; print a summary of the calls
oslo.py notify URL TOPIC FIRST LAST   send the notifications numbered FIRST to LAST
oslo.py collect URL TOPIC             listen for notifications; requeue every third one once; print each
"""
import logging
import sys
import threading

import oslo_messaging
from oslo_config import cfg

lock = threading.Lock()


def report(*words):
    with lock:
        print(*words, flush=True)


def connect(url, make):
    cfg.CONF([], project="interop")
    transport = make(cfg.CONF, url)
    # Disable metrics, whose thread would delay exit by 10 seconds.
    cfg.CONF.set_override("metrics_thread_stop_timeout", 0, group="oslo_messaging_metrics")
    return transport


class Endpoint:
    target = oslo_messaging.Target(version="1.0")

    def __init__(self, name):
        self.name = name

    def capitals(self, ctxt, text):
        return {"text": text.upper(), "by": self.name}

    def fail(self, ctxt):
        raise ValueError("requested failure")

    def record(self, ctxt, text):
        report("cast", text)


class Listener:
    def info(self, ctxt, publisher_id, event_type, payload, metadata):
        report("notification", payload["n"])


class Collector:
    """Requeues some notifications, as a service does while its database is unavailable."""

    def __init__(self):
        self.seen = set()

    def info(self, ctxt, publisher_id, event_type, payload, metadata):
        n = payload["n"]
        if n % 3 == 0 and n not in self.seen:
            self.seen.add(n)
            report("requeued")
            return oslo_messaging.NotificationResult.REQUEUE
        report("notification", n)
        return oslo_messaging.NotificationResult.HANDLED


def collect(url, topic):
    transport = connect(url, oslo_messaging.get_notification_transport)
    target = oslo_messaging.Target(topic=topic)
    listener = oslo_messaging.get_notification_listener(transport, [target], [Collector()], executor="threading", allow_requeue=True)
    listener.start()
    report("ready")
    threading.Event().wait()


def notify(url, topic, first, last):
    logging.basicConfig(level=logging.WARNING)
    transport = connect(url, oslo_messaging.get_notification_transport)
    notifier = oslo_messaging.Notifier(transport, "interop", driver="messagingv2", topics=[topic])
    for i in range(first, last + 1):
        notifier.info({}, "event.%d" % i, {"n": i})
    transport.cleanup()
    report("done")


def serve(url, topic, name):
    transport = connect(url, oslo_messaging.get_rpc_transport)
    server = oslo_messaging.get_rpc_server(transport, oslo_messaging.Target(topic=topic, server=name), [Endpoint(name)], executor="threading")
    server.start()
    transport = connect(url, oslo_messaging.get_notification_transport)
    listener = oslo_messaging.get_notification_listener(transport, [oslo_messaging.Target(topic=topic + "-events")], [Listener()], executor="threading")
    listener.start()
    report("ready")
    threading.Event().wait()


def use(url, topic, count):
    logging.basicConfig(level=logging.WARNING)
    rpc = connect(url, oslo_messaging.get_rpc_transport)
    anyone = oslo_messaging.get_rpc_client(rpc, oslo_messaging.Target(topic=topic, version="1.0"), timeout=30)
    by = {}
    for i in range(count):
        answer = anyone.call({}, "capitals", text="call %d" % i)
        assert answer["text"] == "CALL %d" % i, answer
        by[answer["by"]] = by.get(answer["by"], 0) + 1
        anyone.prepare(fanout=True).cast({}, "record", text="all-%d" % i)
    report("answered", sum(by.values()), "by", len(by))
    for name in sorted(by):
        answer = anyone.prepare(server=name).call({}, "capitals", text="x")
        assert answer["by"] == name, answer
    try:
        anyone.call({}, "fail")
    except (oslo_messaging.RemoteError, ValueError) as e:
        assert "requested failure" in str(e), e
    for i in range(count):  # not interleaved with the calls, or round-robin would send every call to one server
        anyone.cast({}, "record", text="one-%d" % i)
    rpc.cleanup()
    notify(url, topic + "-events", 0, count - 1)


if sys.argv[1] == "serve":
    serve(sys.argv[2], sys.argv[3], sys.argv[4])
elif sys.argv[1] == "use":
    use(sys.argv[2], sys.argv[3], int(sys.argv[4]))
elif sys.argv[1] == "notify":
    notify(sys.argv[2], sys.argv[3], int(sys.argv[4]), int(sys.argv[5]))
else:
    collect(sys.argv[2], sys.argv[3])
