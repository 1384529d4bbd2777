"""Tests of the OpenStack driver's decisions. They use a fake clock and connection, and no cluster."""

import unittest
from unittest import mock

import oslo_messaging
import proton
from oslo_messaging._drivers import common

from posthouse_oslo import connection, driver, once


class WithClock(unittest.TestCase):
    """Replaces time.monotonic with self.now."""

    def setUp(self):
        self.now = 100
        clock = mock.patch("time.monotonic", lambda: self.now)
        clock.start()
        self.addCleanup(clock.stop)


def stored_request(conn, ttl=0, sequence=1):
    message = driver._encode({"request": common.serialize_msg({"method": "work"})}, ttl=ttl, first_acquirer=True,
                             annotations={"x-opt-posthouse-sequence": sequence})
    return driver._StoredRequest(conn, message, "key", reply_timeout=30), message


class FakeConnection:
    """Records what a RequestQueue asks of its connection."""

    def __init__(self):
        self.confirmations, self.sent, self.browsers, self.timers = [], [], [], []
        self.settle, self.detach = mock.Mock(), mock.Mock()
        self.send, self.keep_attached = self.sent.append, self.browsers.append

    def confirm(self, key, on_done):
        self.confirmations.append(on_done)

    def call_later(self, delay, function):
        self.timers.append(function)


class AtMostOnce(unittest.TestCase):
    def setUp(self):
        self.conn, self.ran = FakeConnection(), []
        self.queue = once.RequestQueue(self.conn, "requests", "claims", self.ran.append)

    def arrive(self, confirmed, sequence=1):
        request, message = stored_request(self.conn, sequence=sequence)
        self.queue.add(request, message, "key")
        self.conn.confirmations.pop()(confirmed)
        return request

    def test_a_confirmed_request_runs_without_a_claim(self):
        request = self.arrive(confirmed=True)
        self.assertEqual((self.ran, self.conn.sent), ([request], []))

    def test_a_purged_claim_is_stored_again(self):
        request = self.arrive(confirmed=False)
        self.conn.sent[0].on_done(None)
        self.conn.timers.pop()()
        first, second = self.conn.sent
        self.assertNotEqual(first._message.id, second._message.id)
        second.on_done(None)
        [browser] = self.conn.browsers
        self.assertEqual(self.ran, [])

        browser.on_message(second._message, "claim")
        self.conn.timers.pop()()
        self.assertEqual((self.ran, len(self.conn.sent)), ([request], 2))

    def test_one_browser_serves_all_claims_until_an_older_request_needs_one(self):
        for sequence in 5, 6, 4:
            self.arrive(confirmed=False, sequence=sequence)
            self.conn.sent[-1].on_done(None)
        self.assertEqual([b.selector.split()[-1] for b in self.conn.browsers], ["5", "4"])
        self.conn.detach.assert_called_once_with(self.conn.browsers[0])

    def test_a_request_that_another_server_has_claimed_is_discarded(self):
        ours = self.arrive(confirmed=False)
        self.conn.sent[0].on_done(None)
        [browser] = self.conn.browsers
        request, message = stored_request(self.conn)
        browser.on_message(proton.Message(subject="other", properties={"request": once._digest(message.id)}), "claim")
        browser.on_message(self.conn.sent[0]._message, "claim")

        message.first_acquirer = False
        self.queue.add(request, message, "theirs")
        self.assertEqual(self.ran, [ours])
        self.conn.settle.assert_called_once_with("theirs", connection.ACCEPT)

    def test_a_stop_waits_for_an_undecided_request_beyond_its_timeout(self):
        request = self.arrive(confirmed=False)
        self.conn.sent[0].on_done(None)

        def decide(*warning):
            self.conn.browsers[0].on_message(self.conn.sent[0]._message, "claim")

        with mock.patch.object(once, "STOP_TIMEOUT", 0), mock.patch.object(once.LOG, "warning", decide):
            self.queue.wait_idle()
        self.assertEqual(self.ran, [request])


class Outcomes(unittest.TestCase):
    def test_an_accepted_delivery_needs_no_condition(self):
        # After Proton 0.40, the disposition of an accepted delivery does not have that attribute.
        delivery = mock.Mock(settled=True, remote_state=proton.Delivery.ACCEPTED, remote=object())
        outgoing = mock.Mock()
        connection.Connection._handle_outcome(mock.Mock(), mock.Mock(in_flight={delivery: outgoing}), delivery)
        outgoing.on_done.assert_called_once_with(None)


class Notifications(unittest.TestCase):
    def test_they_wait_for_a_worker_and_are_skipped_if_their_link_ends_meanwhile(self):
        unsettled = {0, 1, 2, 3}
        conn = mock.Mock(is_unsettled=lambda key: key in unsettled, node_is_draining=False)
        listener = driver._Listener(conn, reply_timeout=30)
        for key in sorted(unsettled):
            listener.on_notification(driver._encode({"request": {"number": key}}), key)
        [first], [_] = listener.poll(timeout=0), listener.poll(timeout=0)
        self.assertEqual(listener.poll(timeout=0), [])

        unsettled.remove(2)
        self.assertEqual(first.message, {"number": 0})  # as a worker does
        self.assertEqual([n.message for n in listener.poll(timeout=0)], [{"number": 3}])

    def test_a_drain_releases_those_that_have_not_started(self):
        conn = mock.Mock(node_is_draining=False)
        listener = driver._Listener(conn, reply_timeout=30)
        for key in range(3):
            listener.on_notification(driver._encode({"request": {"number": key}}), key)
        [started], [in_executor] = listener.poll(timeout=0), listener.poll(timeout=0)
        self.assertEqual(started.message, {"number": 0})

        conn.node_is_draining = True
        conn.on_node_draining()
        self.assertEqual(conn.settle.call_args_list, [mock.call(1, connection.RELEASE), mock.call(2, connection.RELEASE)])
        self.assertNotIn("number", in_executor.message)
        self.assertEqual(listener.poll(timeout=0), [])
        self.assertEqual(listener.on_notification(driver._encode({"request": {}}), 3), connection.RELEASE)


class Fanouts(unittest.TestCase):
    def test_a_fanout_keeps_its_credit_until_a_worker_has_it(self):
        conn = FakeConnection()
        listener = driver._Listener(conn, reply_timeout=30)
        _, message = stored_request(conn)
        self.assertIsNone(listener.on_fanout(message, "key"))
        self.assertEqual(listener.on_fanout(message, "repeat"), connection.ACCEPT)
        [fanout] = listener.poll(timeout=0, batch_size=2)
        conn.settle.assert_not_called()
        fanout.acknowledge()
        conn.settle.assert_called_once_with("key", connection.ACCEPT)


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
