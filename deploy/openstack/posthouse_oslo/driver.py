"""The oslo.messaging driver: message bodies, calls and listeners.

- A call or cast is stored in a queue, and a fanout in a durable subscription of each server. once.py keeps them from
  running twice.
- In the modes direct and compatible, a request is routed directly. It is resent only if it has certainly reached no server.
- A reply is always direct. It goes to an address that the caller chose, not to a temporary one, so the caller can
  reconnect during a call.
- A notification is stored in a queue. A pool is a shared durable subscription on the queue's address.

Bodies are those of the former amqp:// driver. The mode compatible also sends to its addresses, so both can serve one cloud.
"""

import collections
import itertools
import logging
import os
import queue
import threading
import time
import uuid

import oslo_messaging
import proton
from kombu.utils import json as kombu_json
from oslo_messaging._drivers import base, common
from oslo_serialization import jsonutils

from posthouse_oslo import hubs, once, options, wire
from posthouse_oslo.addresses import Addresses
from posthouse_oslo.connection import ACCEPT, RELEASE, REQUEUE, Connection, OutcomeUnknown, Outgoing, Receiver, ttl

LOG = logging.getLogger(__name__)

_DIRECT_WINDOW = 1000  # unanswered calls per server and address
_STORED_WINDOW = 20  # requests per server and address that no worker has taken yet; a crash loses them
_MAX_UNSTARTED = 2  # batches of notifications that wait in the executor
_STORED_CAST_TIMEOUT, _DIRECT_CAST_TIMEOUT = 300, 30  # seconds
_FOREVER = float("inf")


class Driver(base.BaseDriver):
    """The driver for posthouse:// URLs. Each listener has its own connection. Senders share one, or two as hubs.py says."""

    def __init__(self, conf, url, default_exchange=None, allowed_remote_exmods=None):
        super().__init__(conf, url, default_exchange, allowed_remote_exmods)
        self._options = options.load(conf, url)
        self._mode = self._options.mode
        self._tls = wire.tls_context(self._options)
        self._hosts = list(url.hosts) or [oslo_messaging.TransportHost("localhost")]
        self._addresses = Addresses(url.virtual_host, default_exchange)
        # By process ID, because a forked worker cannot use its parent's connection, and by hubs.is_outside_main_hub.
        self._clients = {}

    def require_features(self, requeue=False):
        """Accepts all features."""

    def send(self, target, ctxt, message, wait_for_reply=None, timeout=None, call_monitor_timeout=None, retry=None,
             transport_options=None):
        stored = self._mode == options.STORED
        body = {"request": common.serialize_msg(message), "context": _context_dict(ctxt)}
        if call_monitor_timeout:
            body["call_monitor_timeout"] = call_monitor_timeout
        if timeout is None and wait_for_reply:
            timeout = _FOREVER
        elif timeout is None:
            timeout = self._options.cast_timeout or (_STORED_CAST_TIMEOUT if stored else _DIRECT_CAST_TIMEOUT)
        reply = self._client().request(
            self._request_address(target), _encode(body, durable=stored), wait_for_reply, timeout, call_monitor_timeout or _FOREVER,
            mandatory=transport_options is not None and transport_options.at_least_once,
            stored=stored, queue=stored and not target.fanout, retry=retry)
        if not wait_for_reply:
            return None
        if reply.get("failure") is not None:
            raise common.deserialize_remote_exception(reply["failure"], self._allowed_remote_exmods)
        return reply.get("response")

    def _request_address(self, target):
        addresses = self._addresses
        if self._mode == options.STORED:
            return addresses.fanout(target) if target.fanout else addresses.request_queue(target, target.server)
        return addresses.direct_fanout(target) if target.fanout else addresses.direct_request(target, target.server)

    def send_notification(self, target, ctxt, message, version, retry=None):
        if self._mode == options.COMPATIBLE:
            address = self._addresses.former_notification_queue(target, target.topic)
        else:
            address = self._addresses.notification_queue(target.topic)
        has_envelope = version >= 2.0
        body = {"request": common.serialize_msg(message) if has_envelope else message, "context": _context_dict(ctxt)}
        convert = jsonutils.to_primitive if has_envelope else _convert_like_kombu
        notification = _encode(body, convert, durable=True, properties={"exchange": self._addresses.exchange(target)})
        client = self._client()
        results = client.new_queue()
        client.connection.send(Outgoing(address, notification, results.put, stored=True, queue=True, retry=retry))
        if error := results.get():
            raise error

    def listen(self, target, batch_size, batch_timeout):
        addresses = self._addresses
        listener = _Listener(self._connect(), self._options.reply_timeout)
        # Every server takes direct requests, so each client can choose its mode. These links come first, because they fail
        # without the policy, whereas the stored ones would create queues that are in its way.
        listener.attach([
            Receiver(addresses.direct_request(target, target.server), listener.on_direct_request, _DIRECT_WINDOW, competing=True),
            Receiver(addresses.direct_request(target, None), listener.on_direct_request, _DIRECT_WINDOW, competing=True),
            Receiver(addresses.direct_fanout(target), listener.on_direct_request, _DIRECT_WINDOW),
        ])
        if self._mode != options.DIRECT:
            # As on RabbitMQ, the subscription belongs to this run of the server. It outlives a connection, but not a clean stop.
            subscription = {"subscription": f"fanout@{target.server}/{uuid.uuid4().hex}", "on-close": "remove",
                            "expires-after": f"{self._options.fanout_expiry}s", "overflow": "drop-oldest"}
            listener.attach([
                listener.queue_receiver(addresses.request_queue(target, target.server), addresses.claims(target)),
                listener.queue_receiver(addresses.request_queue(target, None), addresses.claims(target)),
                Receiver(addresses.fanout(target), listener.on_fanout, _STORED_WINDOW, stored=True, properties=subscription),
            ])
        return base.PollStyleListenerAdapter(listener, batch_size, batch_timeout)

    def listen_for_notifications(self, targets_and_priorities, pool, batch_size, batch_timeout):
        window = max(self._options.notification_prefetch, batch_size or 1)
        listener = _Listener(self._connect(), self._options.reply_timeout)
        receivers = {}  # several targets can have the same source
        for target, priority in targets_and_priorities:
            for address, name, selector in self._notification_sources(target, f"{target.topic}.{priority}", pool):
                properties = name and {**self._options.pool_limits, "subscription": name, "shared": True, "on-close": "keep"}
                receivers[address, name] = Receiver(address, listener.on_notification, window, stored=True, queue=True,
                                                    selector=selector, properties=properties)
        listener.attach(list(receivers.values()))
        return base.PollStyleListenerAdapter(listener, batch_size or 1, batch_timeout)

    def _notification_sources(self, target, topic, pool):
        """Yields the address, subscription name and selector of each link for a target. The last two may be None."""
        name = selector = None
        if pool:
            # As on RabbitMQ, a pool gets only the exchanges that its listeners name.
            name = self._addresses.pool(pool, target, topic)
            selector = "exchange = '%s'" % self._addresses.exchange(target).replace("'", "''")
        yield self._addresses.notification_queue(topic), name, selector
        if self._mode == options.COMPATIBLE:
            yield self._addresses.former_notification_queue(target, topic), name and f"{name}#compatible", None

    def cleanup(self):
        keys = [(os.getpid(), True)]
        if not hubs.is_outside_main_hub():
            keys.append((os.getpid(), False))  # no other hub can wait for the main one's I/O thread
        for key in keys:
            if client := self._clients.pop(key, None):
                client.close()

    def _connect(self, threads=threading):
        return Connection(self._hosts, self._options, self._tls, threads)

    def _client(self):
        # There is no lock, because a fork could copy it while it is held.
        outside_main_hub = hubs.is_outside_main_hub()
        key = os.getpid(), outside_main_hub
        client = self._clients.get(key)
        if not client:
            reply_address = self._addresses.reply(uuid.uuid4().hex)
            if outside_main_hub:
                created = _Client(self._connect(hubs.native_threading()), reply_address, hubs.Mailbox)
            else:
                created = _Client(self._connect(), reply_address, queue.Queue)
            client = self._clients.setdefault(key, created)
            if client is not created:
                created.close()
        return client


def _context_dict(ctxt):
    """Returns a context as the rabbit driver sends it. Without a serializer it can be an object, such as a RequestContext."""
    if not isinstance(ctxt, dict) and hasattr(ctxt, "to_dict"):
        ctxt = ctxt.to_dict()
    return {str(key): value for key, value in (ctxt or {}).items()}


def _convert_like_kombu(value):
    """Converts a value that JSON lacks. The rabbit driver leaves that to Kombu if a notification has no envelope."""
    try:
        return kombu_json.JSONEncoder().default(value)
    except TypeError:
        return jsonutils.to_primitive(value)


def _encode(body, convert=jsonutils.to_primitive, **fields):
    return proton.Message(body=jsonutils.dumps(body, default=convert), id=uuid.uuid4().hex, **fields)


def _decode(message):
    """Returns the body of a request or notification, without the envelope. It raises an exception if the body is invalid."""
    body = kombu_json.loads(message.body)  # since version 5.3, Kombu restores the types that it has converted
    body["request"] = common.deserialize_msg(body["request"])
    if not isinstance(body["request"], dict):
        raise ValueError("the request is not a JSON object")
    return body


def _log_gap(message, what):
    """Logs the messages that the cluster dropped before this one. An expired call is no loss: its caller has timed out."""
    gap = (message.annotations or {}).get("x-opt-posthouse-gap")
    if not gap:
        return
    causes = list(filter(None, [*gap.get("causes", ()), gap.get("unknown-cause")]))
    if causes != ["expired"]:
        # A new link repeats an unacknowledged report. The running total shows that.
        LOG.warning("Posthouse dropped %d %s to %s, or possibly more after a partition or recovery (causes: %s; %d in all)",
                    gap.get("messages", 0), what, gap.get("address"), ", ".join(causes), gap.get("total", 0))


class _Client:
    """The sending side of one process: its connection, and the requests that are in progress."""

    _HEARTBEAT = object()

    def __init__(self, connection, reply_address, new_queue):
        self.connection = connection
        self.new_queue = new_queue  # returns a queue through which the I/O thread can wake a sender
        connection.leaves_draining_node = True  # the replies follow it to the next node
        self._replies = Receiver(reply_address, self._on_reply, _DIRECT_WINDOW, competing=True)
        self._requests = {}  # the queue of results by message ID

    def request(self, address, message, is_call, timeout, monitor_timeout, *, mandatory, retry, stored, **sending):
        """Sends a call and returns the body of its reply, or sends a cast and returns when it is stored or a server has it.

        The arguments from retry on are those of Outgoing.
        """
        # A result is None for an attach or an accepted message, an exception, _HEARTBEAT, or the body of a reply.
        results = self._requests[message.id] = self.new_queue()
        if is_call:
            message.reply_to = self._replies.address
        patience = min(timeout, monitor_timeout)
        if is_call and stored and patience != _FOREVER:
            message.ttl = ttl(patience)
        end = time.monotonic() + timeout
        outgoing = Outgoing(address, message, results.put, request=True, retry=retry, stored=stored, **sending,
                            deadline=time.monotonic() + patience)
        try:
            # A cast needs no reply link, but the attach shows that the policy is applied. Otherwise the cast could vanish.
            if not self._replies.attached:
                self.connection.attach(self._replies, results.put, retry)
                if error := self._next(results, outgoing):
                    raise error
            self.connection.send(outgoing)
            while True:
                result = self._next(results, outgoing)
                if isinstance(result, dict) or result is None and not is_call:
                    return result
                if result is self._HEARTBEAT:
                    outgoing.deadline = min(end, time.monotonic() + monitor_timeout)
                elif result is not None and not (is_call and isinstance(result, OutcomeUnknown)):  # a reply may still come
                    raise result
        except oslo_messaging.MessagingTimeout:
            if outgoing.sent:
                missing = "reply to" if is_call else "acknowledgement of"
                raise oslo_messaging.MessagingTimeout(f"timed out waiting for the {missing} message {message.id} to {address}") from None
            missing = f"Posthouse to accept messages to {address}" if stored else f"a server at {address}"
            if problem := self.connection.problem:
                missing = f"a connection to Posthouse ({problem})"
            error = oslo_messaging.MessagingTimeout(f"timed out waiting for {missing}; the message was not delivered")
            raise (oslo_messaging.MessageUndeliverable(error, None, address, message.body) if mandatory else error) from None
        finally:
            del self._requests[message.id]
            outgoing.deadline = 0  # an interrupted caller must not leave a request behind

    @staticmethod
    def _next(results, outgoing):
        left = outgoing.deadline - time.monotonic()
        try:
            return results.get(timeout=None if left == _FOREVER else max(left, 0))
        except queue.Empty:
            raise oslo_messaging.MessagingTimeout() from None

    def _on_reply(self, message, key):
        # A reply without a request is late, or was resent.
        if results := self._requests.get(message.correlation_id):
            results.put(self._HEARTBEAT if message.body is None else dict(jsonutils.loads(message.body)))
        return ACCEPT

    def close(self):
        self.connection.close()
        for results in list(self._requests.values()):
            results.put(oslo_messaging.MessageDeliveryFailure("the transport was closed during the request"))


class _Listener(base.PollStyleListener):
    """The messages that have arrived on a listener's connection, until oslo.messaging polls them.

    The executor has a queue without a bound, and runs a notification even if its link has ended meanwhile, so that it runs
    twice. So notifications wait here until the workers have begun those that the executor has.

    When the node drains, the notifications that no worker has started go back to the cluster. Otherwise the workers would
    keep starting them until the node closes the connection, and those in progress at that moment would run twice.
    """

    def __init__(self, connection, reply_timeout):
        super().__init__()
        self._connection = connection
        self._reply_timeout = reply_timeout
        self._request_queues = []
        self._fanouts = once.RecentIDs()
        self._changed = threading.Condition()  # guards the fields below
        self._messages = collections.deque()
        self._stopped = False
        self._unstarted = []  # the batches of notifications in the executor's queue
        connection.on_node_draining = self._release_unstarted

    def attach(self, receivers):
        """Waits until all receivers are attached. If one is refused, it closes the listener and raises the error."""
        results = queue.Queue()
        try:
            for receiver in receivers:
                self._connection.attach(receiver, results.put)
            for _ in receivers:
                if error := results.get():
                    raise error
        except BaseException:
            self._connection.close()
            raise

    def queue_receiver(self, address, claims_address):
        """Returns a receiver for a queue of requests."""
        requests = once.RequestQueue(self._connection, address, claims_address, self._run_acknowledged)
        self._request_queues.append(requests)

        def on_message(message, key):
            if self._stopped:
                return RELEASE
            _log_gap(message, "requests")
            return requests.add(_StoredRequest(self._connection, message, key, self._reply_timeout), message, key)

        return Receiver(address, on_message, _STORED_WINDOW, stored=True, queue=True, confirmed=True)

    def _run_acknowledged(self, request):
        if not self._add(request):
            LOG.warning("Dropping request %s (%s), because the server has stopped", request.msg_id, request.message.get("method"))

    def on_fanout(self, message, key):
        # No other server consumes from this subscription, so the ID is enough to recognize a repeat.
        _log_gap(message, "fanouts")
        if not self._fanouts.add(message.id):
            return ACCEPT
        self._run_acknowledged(_StoredRequest(self._connection, message, key, self._reply_timeout))
        return None  # a worker settles it, so that a backlog stays in the cluster

    def on_direct_request(self, message, key):
        if not self._add(_Request(self._connection, message, key, self._reply_timeout)):
            return RELEASE
        # A cast is accepted now, so that its sender does not wait for a worker thread. A call is accepted with its reply,
        # because the routers prefer the server with the fewest unsettled messages.
        return None if message.reply_to else ACCEPT

    def on_notification(self, message, key):
        _log_gap(message, "notifications")
        if self._connection.node_is_draining:
            return RELEASE
        return None if self._add(_Notification(self._connection, message, key)) else RELEASE

    def _release_unstarted(self):
        with self._changed:
            for incoming in itertools.chain(*self._unstarted, self._messages):
                if isinstance(incoming, _Notification):
                    incoming.release()

    def _add(self, incoming):
        with self._changed:
            if not self._stopped:
                self._messages.append(incoming)
                self._changed.notify()
            return not self._stopped

    def poll(self, timeout=None, batch_size=1, batch_timeout=None):
        with self._changed:
            self._changed.wait_for(lambda: self._stopped or (self._messages and self._executor_has_room()), timeout)
            if not self._executor_has_room() and not self._stopped:
                return []
            if self._messages:
                self._changed.wait_for(lambda: self._stopped or len(self._messages) >= batch_size, batch_timeout or timeout)
            batch = []
            while self._messages and len(batch) < batch_size:
                incoming = self._messages.popleft()
                if not incoming.is_stale():
                    batch.append(incoming)
            if batch and isinstance(batch[0], _Notification):
                self._unstarted.append(batch)
                batch[0].on_start = lambda: self._batch_started(batch)
            return batch

    def _executor_has_room(self):
        return len(self._unstarted) < _MAX_UNSTARTED

    def _batch_started(self, batch):
        with self._changed:
            self._unstarted.remove(batch)
            self._changed.notify()

    def stop(self):
        self._connection.drain()
        for requests in self._request_queues:
            requests.wait_idle()
        with self._changed:
            self._stopped = True
            self._changed.notify_all()

    def cleanup(self):
        self._connection.close()


class _Notification(base.IncomingMessage):
    # Nothing can be removed from the executor's queue. But the dispatcher skips a priority that it does not know, and logs it.
    _RELEASED_BODY = {"priority": "none; posthouse will deliver this notification again, because its node is draining"}

    def __init__(self, connection, message, key):
        body = _decode(message)
        super().__init__(body.get("context"), body["request"])
        self._connection = connection
        self._key = key
        self._released = False
        self.on_start = None

    @property
    def message(self):
        """The body. oslo.messaging first reads it on the worker, and has no other hook for the start of a notification."""
        self._report_start()
        return self._RELEASED_BODY if self._released else self._message

    @message.setter
    def message(self, message):
        self._message = message

    def _report_start(self):
        if on_start := self.on_start:
            self.on_start = None
            on_start()

    def is_stale(self):
        """Reports whether the cluster delivers the notification again, because it was released or its link has ended."""
        return self._released or not self._connection.is_unsettled(self._key)

    def release(self):
        """Returns the notification to the cluster. No worker must have started it. Later outcomes have no effect."""
        self._connection.settle(self._key, RELEASE)
        self._released = True

    def acknowledge(self):
        self._report_start()  # in case the dispatcher has failed before it read the body
        self._connection.settle(self._key, ACCEPT)

    def requeue(self):
        self._report_start()
        self._connection.settle(self._key, REQUEUE)


class _Request(base.RpcIncomingMessage):
    """A call or cast. key is None unless the reply settles the delivery."""

    def __init__(self, connection, message, key, reply_timeout):
        body = _decode(message)
        super().__init__(body.get("context"), body["request"])
        self.msg_id = message.id
        self.client_timeout = body.get("call_monitor_timeout")
        self._connection = connection
        self._key = key
        self._reply_to = message.reply_to
        self._reply_timeout = reply_timeout

    def is_stale(self):
        """Returns False: no other server will run the request, so it must run even if its link has ended."""
        return False

    def requeue(self):
        """Does nothing. RPC servers never requeue."""

    def reply(self, reply=None, failure=None):
        if not self._reply_to:
            return
        if self._key is not None:
            self._connection.settle(self._key, ACCEPT)
        body = {"failure": common.serialize_remote_exception(failure)} if failure else {"response": reply}
        self._send(_encode(body, correlation_id=self.msg_id), self._reply_timeout, self._on_replied)

    def heartbeat(self):
        if self._reply_to:
            self._send(proton.Message(correlation_id=self.msg_id), self.client_timeout, lambda error: None)

    def _send(self, message, timeout, on_done):
        """Sends without waiting, so that callers that have gone do not occupy the worker threads."""
        self._connection.send(Outgoing(self._reply_to, message, on_done, repeatable=True, deadline=time.monotonic() + timeout))

    def _on_replied(self, error):
        if error:
            LOG.warning("Dropping the reply to call %s (%s): %s", self.msg_id, self.message.get("method"), error)


class _StoredRequest(_Request):
    """A call, cast or fanout that the cluster has stored. It takes a place in the receiver's window until a worker has it."""

    def __init__(self, connection, message, key, reply_timeout):
        super().__init__(connection, message, None, reply_timeout)
        self._stored_key = key
        self._expires = time.monotonic() + (message.ttl or float("inf"))

    def is_expired(self):
        return time.monotonic() >= self._expires

    def acknowledge(self):
        """oslo.messaging calls this on the worker, and skips the request if it raises an exception."""
        self._connection.settle(self._stored_key, ACCEPT)
        if self.is_expired():
            raise oslo_messaging.MessagingTimeout(f"call {self.msg_id} ({self.message.get('method')}) timed out before it could run")
