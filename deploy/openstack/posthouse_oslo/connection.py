"""A connection to the cluster that outlives the failure of a node.

One thread per Connection does all I/O, and is the only one that touches Proton's connection, links and deliveries, which
are not thread-safe. Other threads post functions to it. Under eventlet it is usually a green thread; see hubs.py.

The state that must survive a reconnect is in Outgoing and Receiver. When the thread loses a node, it connects to the
next one, attaches the links again, and resends each message that has no outcome and is safe to repeat. It also leaves a
node that has lost its quorum; see quorum.py.

The thread logs at most warnings. With oslo.log's publish_errors, an error would send a notification and wait for this
same thread.
"""

import collections
import heapq
import itertools
import logging
import os
import random
import selectors
import socket
import threading
import time
import uuid

import proton
from oslo_messaging import MessageDeliveryFailure, MessagingTimeout

from posthouse_oslo import quorum, wire

LOG = logging.getLogger(__name__)

ACCEPT, RELEASE = proton.Delivery.ACCEPTED, proton.Delivery.RELEASED
REQUEUE, REJECT = proton.Delivery.MODIFIED, proton.Delivery.REJECTED

# Times are in seconds.
_SWEEP_INTERVAL = 0.25  # between checks of deadlines
_TTL_PRECISION = 0.05
_RESEND_DELAY = 0.5
_CALL_TRANSIT = 1  # after which a direct call is taken to have reached its server
_REATTACH_DELAY = 2
_MIN_RECONNECT_DELAY, _MAX_RECONNECT_DELAY = 0.1, 5
_SENDER_IDLE_TIME = 30  # a server has a link per recent caller, so unused links must end
STOP_TIMEOUT = 10  # for the node's response to a drain or a close
_REPEAT_WINDOW = 300  # for resending a request; the cluster recognizes a duplicate for twice as long

# A node forwards a large message at its receiver's pace, and meanwhile stops the sender's session. So an address that gets
# one moves to a session of its own. A node allows 256 sessions and 8,192 links by default.
_LARGE_MESSAGE = 1 << 20  # bytes
_MAX_OWN_SESSIONS, _MAX_SENDERS = 200, 4000

# Link errors that another node, or a later attempt, may not have.
_TRANSIENT = ("amqp:link:detach-forced", "amqp:internal-error")

_APPLY_POLICY = "apply the OpenStack policy: posthouse apply -f deploy/policy/openstack.yaml"


class OutcomeUnknown(MessageDeliveryFailure):
    """A message that must not be repeated may or may not have reached its receiver."""


class Outgoing:
    """A message to send. The I/O thread calls on_done once, with None if the message was accepted, or with an exception.

    stored      The cluster stores the message, and deduplicates it by its ID.
    queue       The address must be a queue.
    repeatable  The message is resent if its outcome is unknown. That holds for replies, and for all stored messages.
    request     The message must not arrive twice, and its sender would rather fail than wait for room in a full queue.
    retry       The number of resends, unless it is None or negative.
    deadline    A value of time.monotonic. A message that has a ttl expires then.
    """

    def __init__(self, address, message, on_done, *, stored=False, queue=False, repeatable=False, request=False, retry=None,
                 deadline=float("inf")):
        self.address = address
        self.on_done = on_done
        self.stored = stored
        self.queue = queue
        self.repeatable = repeatable or stored
        self.request = request
        self.retry = _retry_limit(retry)
        self.deadline = deadline  # any thread may change it
        self.sent = False  # whether a receiver may have the message; final once the deadline has passed
        self.first_sent = None  # a value of time.monotonic
        self.failures = 0
        self._message = message
        self.data = message.encode()
        self._encoded = time.monotonic()

    def update_ttl(self, now):
        """Shortens the ttl, if there is one, by the time for which the message has waited."""
        if self._message.ttl and now - self._encoded > _TTL_PRECISION:
            self._message.ttl = ttl(self.deadline - now)
            self.data = self._message.encode()
            self._encoded = now

    def survives_a_move(self, now):
        """Reports whether the message, which is in flight, can do without its outcome from the current node."""
        if self.repeatable:
            return self.failures < self.retry
        # A direct call has no outcome until its reply. The reply follows the caller, once a server has the call.
        return bool(self._message.reply_to) and now - self.first_sent >= _CALL_TRANSIT

    def could_duplicate(self, now):
        """Reports whether this is a request of which the cluster may have stored, and then forgotten, an earlier copy."""
        return self.request and self.sent and now - self.first_sent > _REPEAT_WINDOW


def ttl(seconds):
    """Returns the nearest time to live that a message can have. It counts milliseconds in 32 bits, and 0 means none."""
    return min(max(seconds, 0.002), 4_000_000)


class Receiver:
    """A receiving link that is attached again after each failure.

    The I/O thread calls on_message with a message and its key for Connection.settle. The function returns an outcome,
    or None to settle later. At most window messages are unsettled.

    stored      The link consumes from a queue or a durable subscription.
    queue       The address must be a queue.
    competing   The address must give each message to only one receiver.
    confirmed   Connection.confirm may be used.
    browse      The link reads a queue without consuming.
    properties  The link properties, without the prefix "posthouse:".
    """

    def __init__(self, address, on_message, window, *, stored=False, queue=False, competing=False, confirmed=False, browse=False,
                 selector=None, properties=None):
        self.address = address
        self.on_message = on_message
        self.window = window
        self.stored = stored
        self.queue = queue
        self.competing = competing
        self.confirmed = confirmed
        self.browse = browse
        self.selector = selector
        self.properties = properties or {}
        self.attached = False  # whether the link has ever been attached
        self.link = None
        self.attach_at = 0
        self.waiters = []  # (on_done, retries left) of each call to Connection.attach before the first success


class _Sender:
    """The link to one address, and the messages to that address that have no outcome."""

    def __init__(self, first, own_session=False):
        self.address = first.address
        self.stored = first.stored
        self.queue = first.queue
        self.own_session = own_session
        self.link = None
        self.waiting = collections.deque()
        self.in_flight = {}  # Outgoing by proton.Delivery
        self.paused_until = 0
        self.last_used = time.monotonic()


class Connection:
    """A connection to any one of the hosts. It belongs to the process that created it. Public methods are thread-safe.

    threads is the module that provides the I/O thread and its locks.
    """

    def __init__(self, hosts, options, tls, threads=threading):
        self._hosts = random.sample(hosts, len(hosts))  # spreads the clients over the nodes
        self._options = options
        self._tls = tls
        self._pid = os.getpid()
        self._producer = f"oslo-{uuid.uuid4().hex}"
        self._posted = collections.deque()
        self._wake_in, self._wake_out = socket.socketpair()
        self._wake_in.setblocking(False)
        self._wake_out.setblocking(False)
        self._lock = threads.Lock()  # orders _post with the end of the thread
        self._ended = False
        self._drained = threads.Event()
        self.leaves_draining_node = False  # see _is_leaving
        self.on_node_draining = lambda: None  # the I/O thread calls it after it has set node_is_draining

        # The I/O thread owns the rest.
        self._wire = None
        self._established = False  # whether the node has accepted the login and the session
        self._has_logged_in = False
        self.problem = None  # why there is no connection; any thread may read it
        self.node_is_draining = False
        self._senders = {}  # by address, or by itself if one with its own session has replaced it
        self._receivers = []
        self._links = {}  # _Sender or Receiver by link name
        self._unsettled = {}  # (Receiver, proton.Delivery) by key
        self._confirming = {}  # (Receiver, on_done) by proton.Delivery
        self._timers = []  # a heap of (time, number, function)
        self._host = None
        self._quorum = quorum.Watch(self._hosts, options, tls)
        self._quorum_link = Receiver(quorum.ADDRESS, None, 0)
        self._numbers = itertools.count()
        self._draining = False
        self._closing = False

        self._thread = threads.Thread(target=self._run, name="posthouse-io", daemon=True)
        self._thread.start()

    def send(self, outgoing):
        """Starts to send a message."""
        if not self._post(self._enqueue, outgoing):
            outgoing.on_done(_not_sent(outgoing, "the transport is closed"))

    def attach(self, receiver, on_done, retry=None):
        """Starts a receiver unless it is running, and calls on_done with None once it is attached, or with an exception.

        retry limits the attempts to connect, as for a message.
        """
        if not self._post(self._add_receiver, receiver, on_done, _retry_limit(retry)):
            on_done(MessageDeliveryFailure(f"cannot receive from {receiver.address}: the transport is closed"))

    def settle(self, key, outcome):
        """Settles a received message. It does nothing if the message's link has ended."""
        self._post(self._settle, key, outcome)

    def is_unsettled(self, key):
        """Reports whether settle can still take effect."""
        return key in self._unsettled

    def drain(self):
        """Ends deliveries to all receivers, and waits for those that are under way. They can still be settled."""
        if self._post(self._start_drain):
            self._drained.wait(STOP_TIMEOUT)

    def close(self):
        """Sends the outcomes, waits up to STOP_TIMEOUT for replies, fails all other messages, and disconnects."""
        self._post(self._start_close)
        self._thread.join()

    def _post(self, function, *args):
        with self._lock:
            if self._ended:
                return False
            self._posted.append((function, args))
            try:
                self._wake_out.send(b"x")
            except BlockingIOError:
                pass  # enough wake-ups are pending
        return True

    # For callbacks, which run on the I/O thread

    def confirm(self, key, on_done):
        """Accepts a received message, and calls on_done with whether the cluster has confirmed that. Call settle afterwards."""
        receiver, delivery = self._unsettled[key]
        self._confirming[delivery] = receiver, on_done
        delivery.update(ACCEPT)

    def keep_attached(self, receiver):
        """Starts a receiver that tries again after any error, until it is detached."""
        receiver.attached = True
        self._receivers.append(receiver)
        self._open_receiver(receiver)

    def detach(self, receiver):
        self._receivers.remove(receiver)
        if receiver.link:
            self._close_link(receiver)

    def call_later(self, delay, function):
        heapq.heappush(self._timers, (time.monotonic() + delay, next(self._numbers), function))

    # Connecting

    def _next_hosts(self):
        """Yields the hosts in turn. It skips ahead to one that is known to have a quorum."""
        for host in itertools.cycle(self._hosts):
            better = self._quorum.better_host()
            if not better or better is host:
                self._quorum.reset()
                yield host

    def _run(self):
        errors = []  # since the last established connection, at most one per host
        delay = _MIN_RECONNECT_DELAY
        for host in self._next_hosts():
            self._host = host
            name = f"{host.hostname}:{wire.port_of(host, self._tls)}"
            started = time.monotonic()
            try:
                self._wire = wire.Wire(host, self._options, self._tls)
                self._serve()
                reason, refused = "the transport is closed", False
            except Exception as e:
                reason, refused = f"{name}: {e}", isinstance(e, wire.LoginFailed)
                LOG.warning("%s Posthouse at %s", "Lost the connection to" if self._established else "Cannot connect to", reason,
                            exc_info=not isinstance(e, (OSError, wire.Disconnected)))
            established, self.problem = self._established, reason
            self._disconnect(reason)
            errors = [] if established else errors + [(reason, refused)]
            if established and time.monotonic() - started > _MAX_RECONNECT_DELAY:
                delay = _MIN_RECONNECT_DELAY
            if len(errors) == len(self._hosts):
                self._all_hosts_failed("; ".join(text for text, _ in errors), any(refused for _, refused in errors))
                errors = []
            resume_at = time.monotonic()
            if not errors:
                resume_at += delay * random.uniform(0.5, 1)
                delay = min(2 * delay, _MAX_RECONNECT_DELAY)
            if not self._pause(resume_at):
                break
        self._quorum.reset()
        with self._lock:
            self._ended = True
        self._run_posted()
        self._wake_in.close()
        self._wake_out.close()

    def _pause(self, until):
        """Serves other threads while there is no connection. It returns False if the Connection is finished."""
        while True:
            self._run_posted()
            self._sweep()
            if self._finished():
                return False
            if time.monotonic() >= until:
                return True
            self._wait(min(until - time.monotonic(), _SWEEP_INTERVAL))

    def _serve(self):
        """Runs one connection. It returns when the Connection is finished, and raises an exception if the node fails."""
        deadline = time.monotonic() + self._options.connect_timeout
        sweep_at = 0
        while not self._finished():
            self._wire.read()
            for event in self._wire.events():
                self._handle(event)
            self._run_posted()
            now = time.monotonic()
            if not self._established and now > deadline:
                raise wire.Disconnected(f"no response within {self._options.connect_timeout} s")
            if self._quorum.better_host():
                raise wire.Disconnected("the node cannot reach a quorum, and another one can")
            if self._is_leaving() and self._has_messages_to_send() and self._can_move(now):
                raise wire.Disconnected("the node is draining")
            if now >= sweep_at:
                self._sweep()
                sweep_at = now + _SWEEP_INTERVAL
            if self._draining:
                self._continue_drain()
            self._wire.write()
            if not self._finished():
                self._wait(_SWEEP_INTERVAL)
        if self._established:
            self._close_wire()

    def _is_leaving(self):
        """Reports whether new messages wait for another node, to which the connection moves before this one closes it.

        A draining node stops taking messages, but keeps the connection until all calls have their replies. A handler that
        sends meanwhile would wait, and could outlast the drain.
        """
        return self.node_is_draining and self.leaves_draining_node and len(self._hosts) > 1

    def _can_move(self, now):
        """Reports whether ending the connection would fail no message."""
        return all(outgoing.survives_a_move(now) for sender in self._senders.values() for outgoing in sender.in_flight.values())

    def _has_messages_to_send(self):
        return any(sender.waiting or sender.in_flight for sender in self._senders.values())

    def _close_wire(self):
        """Waits for the node's close frame, which shows that the node has read all outcomes."""
        for receiver in self._receivers:
            if receiver.link and receiver.properties.get("on-close") == "remove":
                self._close_link(receiver)
        self._wire.write()  # Proton sends no detach once the connection is closed
        self._wire.connection.close()
        deadline = time.monotonic() + STOP_TIMEOUT
        while not self._wire.connection.state & proton.Endpoint.REMOTE_CLOSED and time.monotonic() < deadline:
            self._wire.write()
            self._wait(_SWEEP_INTERVAL)
            self._wire.read()

    def _wait(self, timeout):
        with selectors.DefaultSelector() as selector:
            selector.register(self._wake_in, selectors.EVENT_READ)
            if self._wire:
                selector.register(self._wire.socket, selectors.EVENT_READ | (selectors.EVENT_WRITE if self._wire.output else 0))
            ready = selector.select(timeout)
        if os.getpid() != self._pid:
            raise SystemExit  # a green thread survives a fork, and must leave the parent's sockets alone
        if any(key.fileobj is self._wake_in for key, _ in ready):
            self._wake_in.recv(4096)

    def _run_posted(self):
        for _ in range(len(self._posted)):
            function, args = self._posted.popleft()
            function(*args)

    def _disconnect(self, reason):
        self._established = False
        self.node_is_draining = False
        for owner in list(self._links.values()):
            self._link_ended(owner, reason)
        self._quorum_link.attach_at = 0
        if self._wire:
            self._wire.close()
            self._wire = None

    def _all_hosts_failed(self, reason, refused):
        """Counts a failed attempt for everything that waits for a connection.

        A refused login ends the wait, except for the stored messages of a service whose password was right before.
        """
        for sender in self._senders.values():
            self._fail_waiting(sender, reason, final=refused and not (sender.stored and self._has_logged_in))
        for receiver in list(self._receivers):
            self._fail_attach(receiver, reason, final=refused)

    def _start_close(self):
        self._closing = True
        for sender in self._senders.values():
            self._abandon(sender, lambda o: o.stored or not o.repeatable, lambda o: _not_sent(o, "the transport is closed"))
            # A caller that is changing its node is back soon. One that has died must not hold up the server's stop.
            for reply in [*sender.waiting, *sender.in_flight.values()]:
                reply.deadline = min(reply.deadline, time.monotonic() + STOP_TIMEOUT)
        for receiver in list(self._receivers):
            self._fail_attach(receiver, "the transport is closed", final=True)

    def _finished(self):
        return self._closing and not self._has_messages_to_send()

    def _sweep(self):
        """Does everything that depends on the time."""
        now = time.monotonic()
        for key, sender in list(self._senders.items()):
            self._abandon(sender, lambda o: o.deadline <= now, _timed_out)
            self._transmit(sender)
            if sender.waiting or sender.in_flight:
                sender.last_used = now
            elif now - sender.last_used > _SENDER_IDLE_TIME or len(self._senders) > _MAX_SENDERS:
                del self._senders[key]
                if sender.link:
                    self._close_link(sender)
        for receiver in [self._quorum_link, *self._receivers]:
            self._open_receiver(receiver)
        while self._timers and self._timers[0][0] <= now:
            heapq.heappop(self._timers)[-1]()
        if self._draining:
            self._continue_drain()

    # Links

    def _handle(self, event):
        link = event.link
        owner = link and self._links.get(link.name)
        if event.type == proton.Event.SESSION_REMOTE_OPEN and not self._established:
            self._established = self._has_logged_in = True
            self.problem = None
            self._sweep()
        elif event.type == proton.Event.SESSION_REMOTE_CLOSE:
            if event.session.state & proton.Endpoint.LOCAL_ACTIVE:
                raise wire.Disconnected(f"the node ended a session: {wire.describe(event.session.remote_condition)}")
            event.session.free()
        elif event.type in (proton.Event.LINK_REMOTE_CLOSE, proton.Event.LINK_REMOTE_DETACH):
            if owner:
                self._link_failed(owner, link.remote_condition)
            link.free()
        elif isinstance(owner, _Sender):
            if event.type == proton.Event.LINK_FLOW:
                self._transmit(owner)
            elif event.type == proton.Event.DELIVERY:
                self._handle_outcome(owner, event.delivery)
        elif isinstance(owner, Receiver):
            # A node that refuses a link attaches without a source, and then detaches.
            if event.type == proton.Event.LINK_REMOTE_OPEN and link.remote_source.address:
                self._receiver_attached(owner)
            elif event.type == proton.Event.DELIVERY:
                self._handle_confirmation(event.delivery)
                self._receive(owner)

    def _open_link(self, owner, link, terminus, properties):
        terminus.address = owner.address
        if owner.queue:
            # Without the policy the address would be a topic, which drops messages that have no listener.
            terminus.capabilities.put_object(proton.Array(proton.UNDESCRIBED, proton.Data.SYMBOL, proton.symbol("queue")))
        if properties:
            link.properties = {proton.symbol(f"posthouse:{name}"): value for name, value in properties.items()}
        link.open()
        owner.link = link
        self._links[link.name] = owner

    def _close_link(self, owner, reason="the link was closed"):
        owner.link.close()
        if owner.link.session != self._wire.session:
            owner.link.session.close()
        self._link_ended(owner, reason)

    def _link_ended(self, owner, reason):
        del self._links[owner.link.name]
        owner.link = None
        if isinstance(owner, Receiver):
            keys = [key for key, (receiver, _) in self._unsettled.items() if receiver is owner]
            for key in keys:
                del self._unsettled[key]
            if keys and owner.stored:
                LOG.warning("%d unacknowledged messages from %s may be delivered again", len(keys), owner.address)
            for delivery, (receiver, on_done) in list(self._confirming.items()):
                if receiver is owner:
                    del self._confirming[delivery]
                    on_done(False)
            return
        in_flight, owner.in_flight = owner.in_flight, {}
        for outgoing in reversed(in_flight.values()):
            self._outcome_unknown(owner, outgoing, reason)

    def _link_failed(self, owner, condition):
        if owner is self._quorum_link:
            self._quorum_link_failed(condition)
            return
        reason = wire.describe(condition)
        transient = not condition or condition.name in _TRANSIENT
        if isinstance(owner, _Sender) and transient:
            self._fail_waiting(owner, reason, final=False)  # first, because closing counts the failure of those in flight
            self._close_link(owner, reason)
            owner.paused_until = time.monotonic() + _RESEND_DELAY
        elif isinstance(owner, _Sender):
            self._close_link(owner, reason)
            self._fail_waiting(owner, reason, final=True)
        else:
            self._close_link(owner, reason)
            self._fail_attach(owner, reason, final=not transient)
            if owner.attached and not transient:
                LOG.warning("Cannot receive from %s, trying again: %s", owner.address, reason)
            if self._quorum.lost or (owner.attached and not transient):
                owner.attach_at = time.monotonic() + _REATTACH_DELAY
        if transient:
            self._try_next_node(f"the link to {owner.address} ended: {reason}")

    def _quorum_link_failed(self, condition):
        self._close_link(self._quorum_link)
        self._quorum_link.attach_at = time.monotonic() + _REATTACH_DELAY
        self.node_is_draining = quorum.is_draining(condition)
        if self.node_is_draining:
            self.on_node_draining()
        elif not quorum.is_missing(condition):
            LOG.warning("Cannot watch the node's quorum, trying again: %s", wire.describe(condition))
        elif not self._quorum.lost:
            LOG.warning("Looking for a node with a quorum: %s", condition.description)
            self._quorum.set_lost(self._host)

    def _try_next_node(self, reason):
        """Leaves a node that has failed at something, unless the search for a quorum will decide where to go."""
        if not self._quorum.lost:
            raise wire.Disconnected(reason)

    # Sending

    def _enqueue(self, outgoing):
        if self._closing:
            outgoing.on_done(_not_sent(outgoing, "the transport is closed"))
            return
        sender = self._senders.get(outgoing.address)
        if not sender:
            sender = self._senders[outgoing.address] = _Sender(outgoing)
        if len(outgoing.data) > _LARGE_MESSAGE and not sender.own_session and \
                sum(s.own_session for s in self._senders.values()) < _MAX_OWN_SESSIONS:
            old, sender = sender, _Sender(outgoing, own_session=True)
            old.waiting, sender.waiting = sender.waiting, old.waiting
            self._senders[old], self._senders[outgoing.address] = old, sender  # the old one still gets its outcomes
        sender.last_used = time.monotonic()
        sender.waiting.append(outgoing)
        self._transmit(sender)

    def _transmit(self, sender):
        if not self._established or not sender.waiting or time.monotonic() < sender.paused_until:
            return
        if self._is_leaving():
            return  # the next node gets the messages
        if not sender.link:
            session = self._wire.session
            if sender.own_session:
                session = self._wire.connection.session()
                session.open()
            link = session.sender(f"send-{next(self._numbers)}")
            self._open_link(sender, link, link.target, {"producer": self._producer} if sender.stored else None)
        while sender.waiting and sender.link.credit > 0:
            outgoing = sender.waiting.popleft()
            now = time.monotonic()
            if outgoing.could_duplicate(now):
                outgoing.on_done(OutcomeUnknown(f"the message to {outgoing.address} may or may not have been stored"))
                continue
            # The flag is set before the deadline is checked, so a caller that has timed out can rely on it.
            sent_before, outgoing.sent = outgoing.sent, True
            if outgoing.deadline <= time.monotonic():
                outgoing.sent = sent_before
                outgoing.on_done(_timed_out(outgoing))
                continue
            if not sent_before:
                outgoing.first_sent = now
            outgoing.update_ttl(now)
            sender.in_flight[sender.link.delivery(str(next(self._numbers)))] = outgoing
            sender.link.stream(outgoing.data)
            sender.link.advance()

    def _handle_outcome(self, sender, delivery):
        if not delivery.settled or delivery not in sender.in_flight:
            return
        outgoing = sender.in_flight.pop(delivery)
        state = delivery.remote_state
        # After Proton 0.40, only a rejected delivery has the attribute condition.
        condition = delivery.remote.condition if state == proton.Delivery.REJECTED else None
        delivery.settle()
        if state == proton.Delivery.ACCEPTED:
            outgoing.on_done(None)
        elif state == proton.Delivery.RELEASED:
            if not outgoing.stored:  # otherwise an earlier copy may have been stored
                outgoing.sent = False
            self._resend(sender, outgoing, "no receiver took the message")
        elif state == proton.Delivery.REJECTED:
            reason, info = wire.describe(condition), condition and condition.info or {}
            temporary = "retry-after-ms" in info or info.get("reason") in ("limit", "disk", "removed")
            if outgoing.request and info.get("reason") == "limit":
                temporary = False  # a full queue of requests has had no server for long
            # A rejected direct fanout may have reached some servers, so only repeatable messages get another attempt.
            if outgoing.repeatable and temporary:
                self._resend(sender, outgoing, reason)
            else:
                outgoing.on_done(_not_sent(outgoing, reason))
            if quorum.is_missing(condition):
                self._try_next_node(reason)
        else:
            self._outcome_unknown(sender, outgoing, "the receiver was disconnected")

    def _outcome_unknown(self, sender, outgoing, reason):
        if outgoing.repeatable:
            self._resend(sender, outgoing, reason)
        else:
            outgoing.on_done(OutcomeUnknown(f"the message to {outgoing.address} may or may not have arrived: {reason}"))

    def _resend(self, sender, outgoing, reason):
        if self._count_failure(outgoing, reason, final=False):
            sender.waiting.appendleft(outgoing)
            sender.paused_until = time.monotonic() + _RESEND_DELAY

    def _fail_waiting(self, sender, reason, final):
        sender.waiting = collections.deque(o for o in sender.waiting if self._count_failure(o, reason, final))

    def _count_failure(self, outgoing, reason, final):
        """Reports whether the message gets another attempt. Otherwise it completes the message with an error."""
        outgoing.failures += 1
        if final or outgoing.failures > outgoing.retry:
            outgoing.on_done(_not_sent(outgoing, reason))
            return False
        if outgoing.stored and outgoing.failures == 1:
            LOG.warning("A message to %s is not stored yet, trying again: %s", outgoing.address, reason)
        return True

    def _abandon(self, sender, matches, error):
        """Completes each message for which matches returns true with the exception that error returns."""
        for outgoing in [o for o in sender.waiting if matches(o)]:
            sender.waiting.remove(outgoing)
            outgoing.on_done(error(outgoing))
        for delivery, outgoing in [(d, o) for d, o in sender.in_flight.items() if matches(o)]:
            del sender.in_flight[delivery]
            if delivery.pending:  # not completely written
                delivery.abort()
            else:
                delivery.update(RELEASE)  # makes the router discard the message if no receiver has it yet
                delivery.settle()
            outgoing.on_done(error(outgoing))

    # Receiving

    def _add_receiver(self, receiver, on_done, retries):
        if receiver.attached:
            on_done(None)
            return
        receiver.waiters.append((on_done, retries))
        if receiver not in self._receivers:
            self._receivers.append(receiver)
        if self._closing:
            self._fail_attach(receiver, "the transport is closed", final=True)
        else:
            self._open_receiver(receiver)

    def _open_receiver(self, receiver):
        if not self._established or receiver.link or time.monotonic() < receiver.attach_at:
            return
        if self._closing or self._is_draining(receiver):
            return
        link = self._wire.session.receiver(f"receive-{next(self._numbers)}")
        if receiver.confirmed:
            link.rcv_settle_mode = proton.Link.RCV_SECOND
        if receiver.browse:
            link.source.distribution_mode = proton.Terminus.DIST_MODE_COPY
        if receiver.selector:
            selector = proton.Described(proton.symbol("apache.org:selector-filter:string"), receiver.selector)
            link.source.filter.put_dict({proton.symbol("selector"): selector})
        self._open_link(receiver, link, link.source, receiver.properties)

    def _is_draining(self, receiver):
        # The requests that have arrived still need their claims, and a node with a quorum.
        return self._draining and not receiver.browse and receiver is not self._quorum_link

    def _receiver_attached(self, receiver):
        if receiver is self._quorum_link:
            self._quorum.reset()
            self.node_is_draining = False  # the operator has resumed the node
            return
        if receiver.competing and receiver.link.remote_source.distribution_mode != proton.Terminus.DIST_MODE_MOVE:
            # On a topic, every server would run every call.
            self._link_failed(receiver, proton.Condition("amqp:precondition-failed", f"the address is a topic; {_APPLY_POLICY}"))
            return
        if not self._is_draining(receiver):
            receiver.link.flow(receiver.window)
        receiver.attached = True
        for on_done, _ in receiver.waiters:
            on_done(None)
        receiver.waiters = []

    def _fail_attach(self, receiver, reason, final):
        """Counts a failed attempt for the waiters of a receiver that has never been attached."""
        waiters, receiver.waiters = receiver.waiters, []
        for on_done, retries in waiters:
            if final or retries == 0:
                on_done(MessageDeliveryFailure(f"cannot receive from {receiver.address}: {reason}"))
            else:
                receiver.waiters.append((on_done, retries - 1))
        if not (receiver.attached or receiver.waiters or receiver.link):
            self._receivers.remove(receiver)

    def _handle_confirmation(self, delivery):
        if delivery.settled and delivery in self._confirming:
            _, on_done = self._confirming.pop(delivery)
            on_done(delivery.remote_state not in (REQUEUE, RELEASE))  # those mean that the cluster has taken the message back

    def _receive(self, receiver):
        while (link := receiver.link) and (delivery := link.current) and (delivery.aborted or not delivery.partial):
            key = next(self._numbers)
            self._unsettled[key] = receiver, delivery
            if delivery.aborted:
                self._settle(key, RELEASE)
                continue
            data = link.recv(delivery.pending)
            link.advance()
            try:
                message = proton.Message()
                message.decode(data)
                outcome = receiver.on_message(message, key)
            except Exception as e:
                LOG.warning("Rejecting a message from %s that is not in oslo.messaging's format: %r", receiver.address, e)
                delivery.local.condition = proton.Condition("amqp:decode-error", "not in oslo.messaging's format")
                outcome = REJECT
            if outcome is not None:
                self._settle(key, outcome)

    def _settle(self, key, outcome):
        if key not in self._unsettled:
            return
        receiver, delivery = self._unsettled.pop(key)
        if outcome == REQUEUE:
            delivery.local.failed = True  # the message backs off, and counts toward max-deliveries
        delivery.update(outcome)
        delivery.settle()
        if not self._is_draining(receiver):
            receiver.link.flow(1)

    def _start_drain(self):
        self._draining = True
        for receiver in self._receivers:
            if receiver.link and self._is_draining(receiver):
                receiver.link.drain(0)

    def _continue_drain(self):
        """Closes each drained direct link, so that the routers choose other servers. Stored links stay for their outcomes."""
        busy = False
        for receiver in self._receivers:
            if not receiver.link or not self._is_draining(receiver):
                continue
            if receiver.link.draining() or receiver.link.queued:
                busy = True
            elif not receiver.stored:
                for key in [key for key, (owner, _) in self._unsettled.items() if owner is receiver]:
                    self._settle(key, ACCEPT)
                self._close_link(receiver)
        if not busy:
            self._drained.set()


def _retry_limit(retry):
    return float("inf") if retry is None or retry < 0 else retry


def _not_sent(outgoing, reason):
    return MessageDeliveryFailure(f"cannot send to {outgoing.address}: {reason}")


def _timed_out(outgoing):
    return MessagingTimeout(f"no receiver at {outgoing.address} accepted the message in time")
