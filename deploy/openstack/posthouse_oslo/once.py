"""Runs each stored request at most once, although the cluster delivers at least once.

A server acknowledges a request, and runs it when the cluster has confirmed that acknowledgement. No other server can get
the request after that. It also remembers recent message IDs, and discards repeats. The link's credit returns only when a
worker takes the request, so the rest of a backlog stays in the cluster.

If the link ends first, or the cluster declines to confirm, the server cannot know whether the request is delivered again,
possibly to another server. Running it could repeat it, and discarding it could lose it. So this server, and any that gets
the request as a redelivery, each append a claim to a queue, and then browse that queue. The first claim for the ID wins.

    first delivery --> acknowledge --> confirmed ------------------> run
                            |                                         ^
                            +--> not confirmed --+                    | first
                                                 +--> claim, browse --+
    redelivery ----------------------------------+                    | not first
                                                                      v
                                                                   discard

Everything here runs on the connection's I/O thread, except RequestQueue.wait_idle.
"""

import collections
import hashlib
import logging
import threading
import uuid

import proton

from posthouse_oslo.connection import ACCEPT, STOP_TIMEOUT, Outgoing, Receiver

LOG = logging.getLogger(__name__)

_REMEMBERED_IDS = 10000  # the cluster repeats only what is in flight, and max-in-flight is at most this by default
_BROWSER_WINDOW = 500

# Times are in seconds.
_CLAIM_LIFETIME = 7 * 24 * 3600  # as long as the policy keeps a request
_CLAIM_RETRY_DELAY = 2
_CLAIM_BROWSE_TIMEOUT = 10
_BROWSER_IDLE_TIME = 30


class RecentIDs:
    """The message IDs that a receiver has seen most recently."""

    def __init__(self):
        self._ids = collections.OrderedDict()

    def add(self, message_id):
        """Remembers an ID, and reports whether it is new."""
        if message_id is None:
            raise ValueError("a stored request needs a message-id")
        if message_id in self._ids:
            return False
        self._ids[message_id] = None
        if len(self._ids) > _REMEMBERED_IDS:
            self._ids.popitem(last=False)
        return True


class RequestQueue:
    """Decides which requests of one queue this server runs, and passes those to run in the order of their arrival."""

    def __init__(self, connection, address, claims_address, run):
        self._connection = connection
        self._address = address
        self._claims = _Claims(connection, claims_address, address)
        self._run = run
        self._recent = RecentIDs()
        self._pending = collections.deque()
        self._idle = threading.Event()
        self._idle.set()

    def add(self, request, message, key):
        """Takes a delivery. Like Receiver.on_message, it returns an outcome or None."""
        if not self._recent.add(message.id):
            return ACCEPT
        pending = _Pending(request, key, int(message.annotations["x-opt-posthouse-sequence"]))
        self._pending.append(pending)
        self._idle.clear()
        if message.first_acquirer:
            self._connection.confirm(key, lambda confirmed: self._on_confirmation(pending, confirmed))
        else:
            self._claim(pending)
        return None

    def wait_idle(self):
        """Waits until every request that has arrived is decided. The cluster may no longer have them, so it sets no limit."""
        while not self._idle.wait(STOP_TIMEOUT):
            LOG.warning("Waiting for Posthouse to confirm %d requests from %s; killing this process would lose them",
                        len(self._pending), self._address)

    def _on_confirmation(self, pending, confirmed):
        if confirmed:
            self._decide(pending, True)
        else:
            self._claim(pending)

    def _claim(self, pending):
        self._claims.claim(pending.request.msg_id, pending.sequence, lambda won: self._decide(pending, won))

    def _decide(self, pending, ours):
        pending.ours = ours
        while self._pending and self._pending[0].ours is not None:
            first = self._pending.popleft()
            if first.ours and not first.request.is_expired():
                self._run(first.request)  # a worker settles it
            else:
                self._connection.settle(first.key, ACCEPT)
        if not self._pending:
            self._idle.set()


class _Pending:
    """A request that has arrived, and has been neither run nor discarded."""

    def __init__(self, request, key, sequence):
        self.request = request
        self.key = key
        self.sequence = sequence
        self.ours = None  # whether this server may run it; None until that is decided


class _Claim:
    """One server's claim to a request."""

    def __init__(self, request, sequence, on_done):
        self.request = request  # the digest of the request's message ID
        self.sequence = sequence  # of the request in its queue
        self.on_done = on_done
        self.id = uuid.uuid4().hex
        self.copies = 0  # how often it has been stored


class _Claims:
    """Makes this server's claims to the requests of one queue, and learns whose claim was first.

    After a restore, every request of a backlog needs a claim. A search for each would take quadratic time. So one browser
    follows the claims for as long as more are needed, from the lowest sequence number on that needs one.
    """

    def __init__(self, connection, address, queue_address):
        self._connection = connection
        self._address = address
        self._queue = _digest(queue_address)
        self._undecided = {}  # _Claim by request
        self._browser = None
        self._lowest = None  # the sequence number at which the browser begins
        self._first = {}  # the ID of the first claim by request, as far as the browser has come
        self._was_used = False  # since the last check

    def claim(self, message_id, sequence, on_done):
        """Calls on_done once, with whether this server was the first."""
        claim = _Claim(_digest(str(message_id)), sequence, on_done)
        self._was_used = True
        if claim.request in self._first:
            on_done(False)
            return
        self._undecided[claim.request] = claim
        self._store(claim)

    def _store(self, claim):
        if self._undecided.get(claim.request) is not claim:
            return
        # Each copy has its own message ID, or the cluster would discard it as a duplicate.
        message = proton.Message(id=f"{claim.id}/{claim.copies}", subject=claim.id, durable=True, ttl=_CLAIM_LIFETIME,
                                 properties={"queue": self._queue, "sequence": claim.sequence, "request": claim.request})
        self._connection.send(Outgoing(self._address, message, lambda error: self._on_stored(claim, error), stored=True, queue=True))

    def _on_stored(self, claim, error):
        if error:
            LOG.warning("Cannot claim a redelivered request, trying again: %s", error)
            self._connection.call_later(_CLAIM_RETRY_DELAY, lambda: self._store(claim))
            return
        claim.copies += 1
        if self._undecided.get(claim.request) is claim:
            self._browse_from(claim.sequence)
            # If the queue is purged before the browser has found the claim, the browser would wait forever.
            self._connection.call_later(_CLAIM_BROWSE_TIMEOUT, lambda: self._store(claim))

    def _browse_from(self, sequence):
        if not self._browser:
            self._connection.call_later(_BROWSER_IDLE_TIME, self._close_if_idle)
        elif sequence < self._lowest:
            self._connection.detach(self._browser)
        else:
            return
        self._lowest = min(claim.sequence for claim in self._undecided.values())
        selector = f"queue = '{self._queue}' AND sequence >= {self._lowest}"
        self._browser = Receiver(self._address, self._on_claim, _BROWSER_WINDOW, queue=True, browse=True, selector=selector)
        self._connection.keep_attached(self._browser)

    def _on_claim(self, message, key):
        request = message.properties["request"]
        first = self._first.setdefault(request, message.subject)
        if claim := self._undecided.pop(request, None):
            claim.on_done(first == claim.id)
        return ACCEPT

    def _close_if_idle(self):
        if self._was_used or self._undecided:
            self._was_used = False
            self._connection.call_later(_BROWSER_IDLE_TIME, self._close_if_idle)
            return
        self._connection.detach(self._browser)
        self._browser = None
        self._first = {}


def _digest(text):
    """Returns a name for text that fits into a selector, whatever the sender chose."""
    return hashlib.sha256(text.encode()).hexdigest()
