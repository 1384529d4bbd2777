"""Runs each stored request at most once, although the cluster delivers at least once.

A server acknowledges a request, and runs it when the cluster has confirmed that acknowledgement. No other server can get
the request after that. It also remembers recent message IDs, and discards repeats. The link's credit returns only when a
worker takes the request, so the rest of a backlog stays in the cluster.

If the link ends before the confirmation, the server cannot know whether the request will be delivered again, possibly to
another server. Running it could repeat it, and discarding it could lose it. So this server, and any that gets the request
as a redelivery, each append a claim to a queue, and then browse that queue. The first claim for the message ID wins.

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
import time
import uuid

import proton

from posthouse_oslo.connection import ACCEPT, Outgoing, Receiver

LOG = logging.getLogger(__name__)

_REMEMBERED_IDS = 10000  # the cluster repeats only what is in flight, and max-in-flight is at most this by default

# Times are in seconds.
_CLAIM_LIFETIME = 7 * 24 * 3600  # as long as the policy keeps a request
_CLAIM_RETRY_DELAY = 2
# The cluster also confirms an acknowledgement that came too late, after the server's node had timed out and it had
# delivered the request again. That takes longer than this.
_TRUSTED_CONFIRMATION = 1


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
        self._claims_address = claims_address
        self._run = run
        self._recent = RecentIDs()
        self._pending = collections.deque()
        self._idle = threading.Event()
        self._idle.set()

    def add(self, request, message, key):
        """Takes a delivery. Like Receiver.on_message, it returns an outcome or None."""
        if not self._recent.add(message.id):
            return ACCEPT
        pending = _Pending(request, key, self._connection.last_empty)
        self._pending.append(pending)
        self._idle.clear()
        if message.first_acquirer:
            self._connection.confirm(key, lambda confirmed: self._on_confirmation(pending, confirmed))
        else:
            self._claim(pending)
        return None

    def wait_idle(self, timeout):
        """Waits until every request that has arrived is decided."""
        if not self._idle.wait(timeout):
            LOG.warning("Stopping although the cluster has not confirmed %d requests from %s; they may never run",
                        len(self._pending), self._address)

    def _on_confirmation(self, pending, confirmed):
        if confirmed and time.monotonic() - pending.arrived < _TRUSTED_CONFIRMATION:
            self._decide(pending, True)
        else:
            self._claim(pending)

    def _claim(self, pending):
        name = f"{self._address} {pending.request.msg_id}"
        _Claim(self._connection, self._claims_address, name, lambda won: self._decide(pending, won)).store()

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

    def __init__(self, request, key, arrived):
        self.request = request
        self.key = key
        self.arrived = arrived  # or later; the process may have been paused while the request waited in its socket
        self.ours = None  # whether this server may run it; None until that is decided


class _Claim:
    """One server's claim to a request. It calls on_done once, with whether it was the first."""

    def __init__(self, connection, address, name, on_done):
        self._connection = connection
        self._address = address
        self._digest = hashlib.sha256(name.encode()).hexdigest()  # fits into a selector, whatever the sender chose
        self._id = uuid.uuid4().hex
        self._on_done = on_done
        self._browser = Receiver(address, self._on_first_claim, 1, queue=True, browse=True, selector=f"request = '{self._digest}'")

    def store(self):
        message = proton.Message(id=self._id, durable=True, ttl=_CLAIM_LIFETIME, properties={"request": self._digest})
        self._connection.send(Outgoing(self._address, message, self._on_stored, stored=True, queue=True))

    def _on_stored(self, error):
        if error:
            LOG.warning("Cannot claim a redelivered request, trying again: %s", error)
            self._connection.call_later(_CLAIM_RETRY_DELAY, self.store)
        else:
            self._connection.keep_attached(self._browser)

    def _on_first_claim(self, message, key):
        self._connection.detach(self._browser)
        self._on_done(message.id == self._id)
