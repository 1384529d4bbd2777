"""Tests of the OpenStack driver's decisions that depend on time. They use a fake clock, and no cluster."""

import socket
import unittest
from unittest import mock

import oslo_messaging
from oslo_messaging._drivers import common

from posthouse_oslo import connection, driver, once, wire


class WithClock(unittest.TestCase):
    """Replaces time.monotonic with self.now."""

    def setUp(self):
        self.now = 100
        clock = mock.patch("time.monotonic", lambda: self.now)
        clock.start()
        self.addCleanup(clock.stop)


def stored_request(conn, ttl=0):
    message = driver._encode({"request": common.serialize_msg({"method": "work"})}, ttl=ttl, first_acquirer=True)
    return driver._StoredRequest(conn, message, "key", reply_timeout=30), message


class LastEmpty(WithClock):
    def test_a_full_read_may_have_left_bytes(self):
        w = wire.Wire.__new__(wire.Wire)
        w.socket, node = socket.socketpair()
        self.addCleanup(w.socket.close)
        self.addCleanup(node.close)
        w.socket.setblocking(False)
        w._tls = None
        w._transport = mock.Mock(capacity=lambda: 100)
        node.sendall(b"x" * 15)
        with mock.patch.object(wire, "_CHUNK", 10):
            self.assertEqual([w.read(), w.read(), w.read()], [False, True, True])

    def test_it_is_the_time_before_the_last_read_that_left_nothing(self):
        with mock.patch("threading.Thread"):
            conn = connection.Connection([], mock.Mock(connect_timeout=1000), None)
        self.addCleanup(conn._wake_in.close)
        self.addCleanup(conn._wake_out.close)
        reads = [True, False]

        def slow_read():
            self.now += 10
            return reads.pop(0)

        conn._wire = mock.Mock(read=slow_read, events=list)
        conn._quorum = mock.Mock(better_host=lambda: None)
        conn._sweep = conn._wait = mock.Mock()
        conn._finished = lambda: not reads
        conn._serve()
        self.assertEqual(conn.last_empty, 100)

    def confirm_request(self, last_empty):
        """Lets a request arrive and be confirmed at once. Returns whether it was run, and whether it was claimed."""
        conn = mock.Mock(last_empty=last_empty, confirm=lambda key, on_done: on_done(True))
        run = mock.Mock()
        request, message = stored_request(conn)
        once.RequestQueue(conn, "requests", "claims", run).add(request, message, "key")
        return run.called, conn.send.called

    def test_a_fresh_request_runs_without_a_claim(self):
        self.assertEqual(self.confirm_request(last_empty=self.now - 0.25), (True, False))

    def test_a_request_that_may_have_waited_in_the_socket_needs_a_claim(self):
        self.assertEqual(self.confirm_request(last_empty=self.now - 20), (False, True))


class ExpiryAtTheWorker(WithClock):
    def test_a_call_runs_until_its_timeout(self):
        conn = mock.Mock()
        request, _ = stored_request(conn, ttl=5)
        self.now += 4.9
        request.acknowledge()
        conn.settle.assert_called_once_with("key", connection.ACCEPT)

    def test_a_call_that_has_timed_out_is_skipped_and_returns_its_credit(self):
        conn = mock.Mock()
        request, _ = stored_request(conn, ttl=5)
        self.now += 5
        self.assertRaises(oslo_messaging.MessagingTimeout, request.acknowledge)
        conn.settle.assert_called_once_with("key", connection.ACCEPT)

    def test_a_cast_never_expires(self):
        request, _ = stored_request(mock.Mock())
        self.now += 365 * 24 * 3600
        request.acknowledge()


if __name__ == "__main__":
    unittest.main()
