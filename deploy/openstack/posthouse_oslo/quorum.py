"""Finds a node that can reach a quorum.

A node keeps a receiver on the address $quorum attached only while it can. A connection holds such a link. When that ends,
the driver asks the other nodes, and the connection moves only if one of them accepts the link. So direct traffic continues
undisturbed while no node has a quorum.

A node also ends the link when it begins to drain. A listener then returns what it has not started, and a sender moves.
"""

import os
import random
import selectors
import threading
import time

import proton

from posthouse_oslo import wire

ADDRESS = "$quorum"

_SEARCH_INTERVAL = 5  # seconds, on average; every client of a cluster without a quorum logs in this often


def is_missing(condition):
    """Reports whether an AMQP error says that the node cannot reach a quorum."""
    return bool(condition) and (condition.info or {}).get("reason") in ("no-quorum", "isolated")


def is_draining(condition):
    """Reports whether an AMQP error says that the node will close the connection once its work is finished."""
    return bool(condition) and (condition.info or {}).get("reason") == "draining"


class _Search:
    """Asks the hosts until one has a quorum, and then sets found to it. It has a thread, because connecting blocks."""

    def __init__(self, hosts, options, tls):
        self.found = None
        self._hosts = hosts
        self._options = options
        self._tls = tls
        self._pid = os.getpid()
        self._canceled = threading.Event()
        threading.Thread(target=self._run, name="posthouse-search", daemon=True).start()

    def cancel(self):
        self._canceled.set()

    def _run(self):
        while self._is_wanted():
            for host in random.sample(self._hosts, len(self._hosts)):
                if self._is_wanted() and self._has_quorum(host):
                    self.found = host
                    return
            self._canceled.wait(_SEARCH_INTERVAL * random.uniform(0.5, 1.5))

    def _is_wanted(self):
        # A green thread survives a fork, and must leave the parent's sockets alone.
        return not self._canceled.is_set() and os.getpid() == self._pid

    def _has_quorum(self, host):
        try:
            probe = wire.Wire(host, self._options, self._tls)
        except OSError:
            return False
        try:
            return self._ask(probe)
        except (OSError, wire.Disconnected):
            return False
        finally:
            probe.close()

    def _ask(self, probe):
        link = probe.session.receiver("quorum")
        link.source.address = ADDRESS
        link.open()
        deadline = time.monotonic() + self._options.connect_timeout
        with selectors.DefaultSelector() as selector:
            selector.register(probe.socket, selectors.EVENT_READ)
            while self._is_wanted() and time.monotonic() < deadline:
                probe.read()
                for event in probe.events():
                    if event.type == proton.Event.LINK_REMOTE_OPEN:
                        return bool(link.remote_source.address)  # a refusal has no source
                probe.write()
                selector.select(0.25)
        return False


class Watch:
    """Whether the current node has a quorum, and the search for another node while it has none."""

    def __init__(self, hosts, options, tls):
        self.lost = False
        self._hosts = hosts
        self._options = options
        self._tls = tls
        self._search = None

    def set_lost(self, current_host):
        self.lost = True
        others = [host for host in self._hosts if host is not current_host]
        if others and not self._search:
            self._search = _Search(others, self._options, self._tls)

    def reset(self):
        """Ends the search, because the node has a quorum again or the connection has ended."""
        self.lost = False
        if self._search:
            self._search.cancel()
            self._search = None

    def better_host(self):
        """Returns a host that has a quorum while the current one has none, or None."""
        return self._search and self._search.found
