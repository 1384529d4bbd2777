"""An OpenStack service for the tests of the posthouse:// driver.

openstack.py threading|eventlet MODE

MODE is the default of the driver's option mode. rabbit:// URLs work too.

Each input line is a number and a Python expression, which runs in a thread of its own. The output is a line
"result NUMBER VALUE" or "result NUMBER EXCEPTION: TEXT" for each, a line for each message that an endpoint handles, and
a line "log TEXT" for each warning or error.
"""
import sys

EXECUTOR = sys.argv[1]
if EXECUTOR == "eventlet":
    import eventlet
    eventlet.monkey_patch()

import collections
import datetime
import decimal
import logging
import os
import queue
import select
import threading
import time
import uuid

import oslo_messaging
from oslo_config import cfg
from oslo_context.context import RequestContext
from posthouse_oslo import options as driver_options
from posthouse_oslo.connection import OutcomeUnknown

servers = {}  # RPC servers and notification listeners, by name
transports = {}  # for sending, by URL
gates = collections.defaultdict(threading.Event)  # endpoints block on these
recorded = []  # the values of the method record, in order


def report(*words):
    sys.stdout.write(" ".join(map(str, words)).replace("\n", " ") + "\n")
    sys.stdout.flush()


class LogHandler(logging.Handler):
    def emit(self, record):
        report("log", self.format(record))


def transport(url, get=oslo_messaging.get_rpc_transport):
    return transports.get((url, get)) or transports.setdefault((url, get), get(cfg.CONF, url))


def stop(name):
    servers[name].stop()
    report(name, "stopped")
    servers[name].wait()


def release(gate):
    gates[gate].set()


# Notifications


class Listener:
    """Reports each notification. It requeues every nth one once, blocks on a gate if it has one, and takes some seconds."""

    def __init__(self, label, requeue, gate, seconds):
        self.label, self.requeue, self.gate, self.seconds = label, requeue, gate, seconds

    requeued = set()

    def info(self, ctxt, publisher_id, event_type, payload, metadata):
        ctxt.pop("client_timeout", None)  # RabbitMQ's driver adds it
        assert ctxt == {"user": "demo"} and event_type == "instance.create", (ctxt, event_type)
        n = payload["n"]
        if self.gate:
            report(self.label, "holds", n)
            gates[self.gate].wait()
        if self.requeue and n % self.requeue == 0 and (self.label, n) not in self.requeued:
            self.requeued.add((self.label, n))
            report(self.label, "requeued")
            return oslo_messaging.NotificationResult.REQUEUE
        report(self.label, "got", n)
        time.sleep(self.seconds)


class BatchListener:
    def __init__(self, label):
        self.label = label

    def info(self, messages):
        report(self.label, "batch of", len(messages))
        for message in messages:
            report(self.label, "got", message["payload"]["n"])


def listen(url, name, pool=None, requeue=0, gate=None, batch=0, batch_timeout=None, exchanges=("nova",), seconds=0, workers=None):
    """Starts a notification listener. Listeners whose names differ only after a "-" report under the same label."""
    label = name.split("-")[0]
    targets = [oslo_messaging.Target(exchange=exchange, topic="notifications") for exchange in exchanges]
    args = oslo_messaging.get_notification_transport(cfg.CONF, url), targets
    options = dict(executor=EXECUTOR, allow_requeue=True, pool=pool)
    if batch:
        servers[name] = oslo_messaging.get_batch_notification_listener(
            *args, [BatchListener(label)], batch_size=batch, batch_timeout=batch_timeout, **options)
    else:
        servers[name] = oslo_messaging.get_notification_listener(*args, [Listener(label, requeue, gate, seconds)], **options)
    servers[name].start(override_pool_size=workers)


class PublicContext(dict):
    """A context without secrets. oslo.messaging 16.1 leaves a plain dict out of a notification."""

    def redacted_copy(self):
        return dict(self)


def notify(url, first, last, retry=-1, size=0, exchange=None):
    """Sends the notifications first to last. oslo.messaging logs a failure instead of raising it."""
    if exchange:
        conf = cfg.ConfigOpts()
        oslo_messaging.get_notification_transport(conf, url)  # registers the option
        conf.set_override("control_exchange", exchange)
        sender = oslo_messaging.get_notification_transport(conf, url)
    else:
        sender = transport(url, oslo_messaging.get_notification_transport)
    notifier = oslo_messaging.Notifier(sender, "test", driver="messagingv2", topics=["notifications"], retry=retry)
    for n in range(first, last + 1):
        notifier.info(PublicContext(user="demo"), "instance.create", {"n": n, "padding": "x" * size})


class Custom:
    def __json__(self):
        return "custom"


def notify_and_receive(url, driver, ctxt, values):
    """Sends a list of values as a notification. Returns the project of the context that arrives, and the values as text."""
    arrived = queue.Queue()

    class Receiver:
        def info(self, ctxt, publisher_id, event_type, payload, metadata):
            arrived.put((ctxt["project_id"], *map(str, payload)))

    shared = transport(url, oslo_messaging.get_notification_transport)
    oslo_messaging.get_notification_listener(shared, [oslo_messaging.Target(topic=driver)], [Receiver()], executor=EXECUTOR).start()
    oslo_messaging.Notifier(shared, "test", driver=driver, topics=[driver]).info(ctxt, "values", values)
    return arrived.get(timeout=30)


# RPC


class Endpoint:
    def __init__(self, name):
        self.name = name

    def who(self, ctxt):
        return self.name

    def echo(self, ctxt, value):
        return value

    def context(self, ctxt, value):
        return ctxt[value]

    def record(self, ctxt, value):
        recorded.append(value)
        report("ran", value)

    def work(self, ctxt, value):
        report("ran", value)
        time.sleep(0.1)

    def block(self, ctxt, value):
        report("ran", value)
        gates[value].wait()
        return value

    def sleep(self, ctxt, value):
        time.sleep(value)
        return value

    @oslo_messaging.expected_exceptions(KeyError)
    def fail(self, ctxt):
        raise KeyError("no such instance")


def serve(url, name, workers=None):
    target = oslo_messaging.Target(topic="compute", server=name)
    servers[name] = oslo_messaging.get_rpc_server(oslo_messaging.get_rpc_transport(cfg.CONF, url), target, [Endpoint(name)],
                                                  executor=EXECUTOR)
    servers[name].start(override_pool_size=workers)


def unconfirmed(name):
    """Returns the number of requests that a server has acknowledged without a confirmation."""
    return len(servers[name].listener._poll_style_listener._connection._confirming)


def client(url, **options):
    new = getattr(oslo_messaging, "get_rpc_client", oslo_messaging.RPCClient)
    return new(transport(url), oslo_messaging.Target(topic="compute")).prepare(**options)


def call(url, method, value=None, **options):
    return client(url, **options).call({}, method, **({} if value is None else {"value": value}))


def cast(url, value, **options):
    client(url, **options).cast({}, "record", value=value)


def cast_and_report(url, value):
    try:
        cast(url, value)
        report("returned", value)
    except OutcomeUnknown:
        report("unknown", value)


def repeat(gate, function):
    """Calls function with 1, 2 and so on in four threads until the gate opens. Returns the last number, or the errors."""
    numbers, lock, errors = [0], threading.Lock(), []

    def run():
        while not gates[gate].is_set():
            with lock:
                n = numbers[0] = numbers[0] + 1
            try:
                function(n)
            except Exception as e:
                errors.append(e)

    threads = [threading.Thread(target=run) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return errors or numbers[0]


def in_native_threads(count, function):
    """Calls function with 1 to count in as many native threads at once, although eventlet is in use. Returns the results."""
    results = {}

    def run(n):
        try:
            results[n] = function(n)
        except Exception as e:
            results[n] = e

    for n in range(1, count + 1):
        eventlet.patcher.original("threading").Thread(target=run, args=[n], daemon=True).start()
    while len(results) < count:
        time.sleep(0.01)
    return [results[n] for n in sorted(results)]


def forked(function):
    """Runs function in a child process, as oslo.service runs a worker, and returns the child's exit status."""
    pid = os.fork()
    if pid:
        return os.waitpid(pid, 0)[1]
    try:
        if EXECUTOR == "eventlet":
            eventlet.hubs.use_hub()
        report("child", function())
        for t in transports.values():
            t.cleanup()
        os._exit(0)
    except BaseException as e:
        report("child", repr(e))
    finally:
        os._exit(1)


def evaluate(number, expression):
    try:
        report("result", number, eval(expression, globals()))
    except Exception as e:
        report("result", number, f"{type(e).__name__}: {e}")


def main():
    logging.basicConfig(level=logging.WARNING, handlers=[LogHandler()], format="%(message)s")
    cfg.CONF([], project="interop")
    oslo_messaging.set_transport_defaults("nova")
    cfg.set_defaults(driver_options.OPTIONS, mode=sys.argv[2])
    pending = b""
    while select.select([sys.stdin], [], []) and (data := os.read(0, 65536)):  # select lets green threads run
        *lines, pending = (pending + data).split(b"\n")
        for line in lines:
            threading.Thread(target=evaluate, args=line.decode().split(" ", 1), daemon=True).start()
    os._exit(0)


main()
