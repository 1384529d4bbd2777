"""The oslo.messaging driver: addresses, message bodies, calls and listeners.

Addresses and bodies are compatible with the routable mode of the former amqp:// driver, so both can serve one cloud
during an upgrade.

- A notification is stored in a queue. A pool is a shared durable subscription on the queue's address.
- A call or cast is routed directly. It is resent only if it has certainly reached no server.
- A reply goes to an address that the caller chose, not to a temporary one, so the caller can reconnect during a call.
"""

import collections
import logging
import os
import queue
import threading
import time
import uuid

import oslo_messaging
import proton
from oslo_messaging._drivers import base, common
from oslo_serialization import jsonutils

from posthouse_oslo import options, wire
from posthouse_oslo.connection import ACCEPT, RELEASE, REQUEUE, Connection, OutcomeUnknown, Outgoing, Receiver

LOG = logging.getLogger(__name__)

_PREFIX = "openstack.org/om/"
_ESCAPES = {ord(c): f"%{ord(c):02X}" for c in "%/*#"}  # a name must neither add a segment nor be a wildcard
_RPC_WINDOW = 1000  # unanswered calls per server and address
_FOREVER = float("inf")


class Driver(base.BaseDriver):
    """The driver for posthouse:// URLs. Each process has one connection for sending, and each listener has its own."""

    def __init__(self, conf, url, default_exchange=None, allowed_remote_exmods=None):
        super().__init__(conf, url, default_exchange, allowed_remote_exmods)
        self._options = options.load(conf, url)
        self._tls = wire.tls_context(self._options)
        self._hosts = list(url.hosts) or [oslo_messaging.TransportHost("localhost")]
        self._virtual_host = (url.virtual_host or "").strip("/")
        self._clients = {}  # by process ID, because a forked worker cannot use its parent's connection

    def require_features(self, requeue=False):
        """Accepts all features."""

    def send(self, target, ctxt, message, wait_for_reply=None, timeout=None, call_monitor_timeout=None, retry=None,
             transport_options=None):
        if target.fanout:
            address = self._address("rpc/multicast", target)
        elif target.server:
            address = self._address("rpc/unicast", target, target.server)
        else:
            address = self._address("rpc/anycast", target)
        body = {"request": common.serialize_msg(message), "context": ctxt}
        if call_monitor_timeout:
            body["call_monitor_timeout"] = call_monitor_timeout
        if timeout is None:
            timeout = _FOREVER if wait_for_reply else self._options.cast_timeout
        reply = self._client().request(address, _encode(body), wait_for_reply, timeout, call_monitor_timeout or _FOREVER, retry,
                                       mandatory=transport_options is not None and transport_options.at_least_once)
        if not wait_for_reply:
            return None
        if reply.get("failure") is not None:
            raise common.deserialize_remote_exception(reply["failure"], self._allowed_remote_exmods)
        return reply.get("response")

    def send_notification(self, target, ctxt, message, version, retry=None):
        body = {"request": common.serialize_msg(message) if version >= 2.0 else message, "context": ctxt}
        results = queue.Queue()
        address = self._address("notify/anycast", target)
        self._client().connection.send(Outgoing(address, _encode(body, durable=True), results.put, stored=True, retry=retry))
        if error := results.get():
            raise error

    def listen(self, target, batch_size, batch_timeout):
        listener = _Listener(self._connect(), self._options.reply_timeout)
        listener.attach([
            Receiver(self._address("rpc/unicast", target, target.server), listener.on_request, _RPC_WINDOW, competing=True),
            Receiver(self._address("rpc/anycast", target), listener.on_request, _RPC_WINDOW, competing=True),
            Receiver(self._address("rpc/multicast", target), listener.on_request, _RPC_WINDOW),
        ])
        return base.PollStyleListenerAdapter(listener, batch_size, batch_timeout)

    def listen_for_notifications(self, targets_and_priorities, pool, batch_size, batch_timeout):
        addresses = {f"{self._address('notify/anycast', target)}.{priority}" for target, priority in targets_and_priorities}
        window = max(self._options.notification_prefetch, batch_size or 1)
        listener = _Listener(self._connect(), self._options.reply_timeout)
        listener.attach([Receiver(address, listener.on_notification, window, stored=True, properties=self._pool_properties(pool, address))
                         for address in sorted(addresses)])
        return base.PollStyleListenerAdapter(listener, batch_size or 1, batch_timeout)

    def cleanup(self):
        if client := self._clients.pop(os.getpid(), None):
            client.close()

    def _address(self, kind, target, server=None):
        return self._join(kind, target.exchange or self._default_exchange or "openstack", target.topic, server)

    def _join(self, kind, *segments):
        return _PREFIX + "/".join([kind, *(name.translate(_ESCAPES) for name in (self._virtual_host, *segments) if name)])

    def _pool_properties(self, pool, address):
        if not pool:
            return None
        name = f"{pool}@{address.removeprefix(_PREFIX + 'notify/anycast/')}"
        return {**self._options.pool_limits, "subscription": name, "shared": True}

    def _connect(self):
        return Connection(self._hosts, self._options, self._tls)

    def _client(self):
        # There is no lock, because a fork could copy it while it is held.
        client = self._clients.get(os.getpid())
        if not client:
            created = _Client(self._connect(), self._join("rpc/unicast", "_reply", uuid.uuid4().hex))
            client = self._clients.setdefault(os.getpid(), created)
            if client is not created:
                created.close()
        return client


def _encode(body, **fields):
    return proton.Message(body=jsonutils.dumps(body), id=uuid.uuid4().hex, **fields)


def _decode(message):
    """Returns the body of a request or notification, without the envelope. It raises an exception if the body is invalid."""
    body = jsonutils.loads(message.body)
    body["request"] = common.deserialize_msg(body["request"])
    if not isinstance(body["request"], dict):
        raise ValueError("the request is not a JSON object")
    return body


class _Client:
    """The sending side of one process: its connection, and the requests that are in progress."""

    _HEARTBEAT = object()

    def __init__(self, connection, reply_address):
        self.connection = connection
        self._replies = Receiver(reply_address, self._on_reply, _RPC_WINDOW, competing=True)
        self._requests = {}  # the queue of results by message ID

    def request(self, address, message, is_call, timeout, monitor_timeout, retry, mandatory):
        """Sends a call and returns the body of its reply, or sends a cast and returns when a server has it."""
        # A result is None for an attach or an accepted message, an exception, _HEARTBEAT, or the body of a reply.
        results = self._requests[message.id] = queue.Queue()
        if is_call:
            message.reply_to = self._replies.address
        end = time.monotonic() + timeout
        outgoing = Outgoing(address, message, results.put, retry=retry, deadline=min(end, time.monotonic() + monitor_timeout))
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
            problem = self.connection.problem
            missing = f"a connection to Posthouse ({problem})" if problem else f"a server at {address}"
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
    """The messages that have arrived on a listener's connection, until oslo.messaging polls them."""

    def __init__(self, connection, reply_timeout):
        super().__init__()
        self._connection = connection
        self._reply_timeout = reply_timeout
        self._changed = threading.Condition()  # guards the fields below
        self._messages = collections.deque()
        self._stopped = False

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

    def on_request(self, message, key):
        if not self._add(_Request(self._connection, message, key, self._reply_timeout)):
            return RELEASE
        # A cast is accepted now, so that its sender does not wait for a worker thread. A call is accepted with its reply,
        # because the routers prefer the server with the fewest unsettled messages.
        return None if message.reply_to else ACCEPT

    def on_notification(self, message, key):
        if gap := (message.annotations or {}).get("x-opt-posthouse-gap"):
            causes = filter(None, [*gap.get("causes", ()), gap.get("unknown-cause")])
            # A new link repeats an unacknowledged report. The running total shows that.
            LOG.warning("Posthouse dropped %d notifications to %s, or possibly more after a partition or recovery "
                        "(causes: %s; %d in all)",
                        gap.get("messages", 0), gap.get("address"), ", ".join(causes), gap.get("total", 0))
        return None if self._add(_Notification(self._connection, message, key)) else RELEASE

    def _add(self, incoming):
        with self._changed:
            if not self._stopped:
                self._messages.append(incoming)
                self._changed.notify()
            return not self._stopped

    def poll(self, timeout=None, batch_size=1, batch_timeout=None):
        with self._changed:
            self._changed.wait_for(lambda: self._stopped or self._messages, timeout)
            if self._messages:
                self._changed.wait_for(lambda: self._stopped or len(self._messages) >= batch_size, batch_timeout or timeout)
            batch = []
            while self._messages and len(batch) < batch_size:
                incoming = self._messages.popleft()
                if not incoming.is_stale():
                    batch.append(incoming)
            return batch

    def stop(self):
        self._connection.drain()
        with self._changed:
            self._stopped = True
            self._changed.notify_all()

    def cleanup(self):
        self._connection.close()


class _Notification(base.IncomingMessage):
    def __init__(self, connection, message, key):
        body = _decode(message)
        super().__init__(body.get("context"), body["request"])
        self._connection = connection
        self._key = key

    def is_stale(self):
        """Reports whether the link has ended, in which case the cluster delivers the notification again."""
        return not self._connection.is_unsettled(self._key)

    def acknowledge(self):
        self._connection.settle(self._key, ACCEPT)

    def requeue(self):
        self._connection.settle(self._key, REQUEUE)


class _Request(base.RpcIncomingMessage):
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
        """Returns False: a request is never delivered again, so it must run even if its link has ended."""
        return False

    def requeue(self):
        """Does nothing. RPC servers never requeue."""

    def reply(self, reply=None, failure=None):
        if not self._reply_to:
            return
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
