"""The addresses of oslo.messaging's targets. deploy/policy/openstack.yaml declares how each kind behaves.

All begin with openstack.org/om/, two segments for the kind, and the virtual host. So one pattern covers a virtual host.

    rpc/queue/HOST/EXCHANGE/TOPIC[.SERVER]   a queue of requests
    rpc/fanout/HOST/TOPIC                    a topic with a durable subscription for each server
    rpc/claims/HOST/EXCHANGE                 a queue that decides who runs a redelivered request; see once.py
    notify/queue/HOST/TOPIC.PRIORITY         a queue of notifications

As on RabbitMQ, fanouts and notifications ignore the exchange. The other addresses are those of the former amqp:// driver
in its routable mode, which leaves out HOST if the URL has no virtual host.

    rpc/unicast/HOST/EXCHANGE/TOPIC/SERVER, rpc/anycast/HOST/EXCHANGE/TOPIC, rpc/multicast/HOST/EXCHANGE/TOPIC
    notify/anycast/HOST/EXCHANGE/TOPIC.PRIORITY
"""

_PREFIX = "openstack.org/om/"
_ESCAPES = {ord(c): f"%{ord(c):02X}" for c in "%/*#,"}  # a name must not add a segment, or be a wildcard or a list
_NO_VIRTUAL_HOST = "_"


class Addresses:
    """The addresses of one virtual host."""

    def __init__(self, virtual_host, default_exchange):
        self._virtual_host = (virtual_host or "").strip("/")
        self._default_exchange = default_exchange or "openstack"

    def exchange(self, target):
        return target.exchange or self._default_exchange

    def request_queue(self, target, server):
        return self._stored("rpc/queue", self.exchange(target), f"{target.topic}.{server}" if server else target.topic)

    def fanout(self, target):
        return self._stored("rpc/fanout", target.topic)

    def claims(self, target):
        return self._stored("rpc/claims", self.exchange(target))

    def notification_queue(self, topic):
        return self._stored("notify/queue", topic)

    def direct_request(self, target, server):
        return self._former("rpc/unicast" if server else "rpc/anycast", self.exchange(target), target.topic, server)

    def direct_fanout(self, target):
        return self._former("rpc/multicast", self.exchange(target), target.topic)

    def reply(self, name):
        return self._former("rpc/unicast", "_reply", name)

    def former_notification_queue(self, target, topic):
        return self._former("notify/anycast", self.exchange(target), topic)

    def pool(self, pool, target, topic):
        """Returns the name of a listener pool's subscription."""
        return f"{pool}@{_join(self._virtual_host, self.exchange(target), topic)}"

    def _stored(self, kind, *names):
        host = "%5F" if self._virtual_host == _NO_VIRTUAL_HOST else _join(self._virtual_host)
        return f"{_PREFIX}{kind}/{host or _NO_VIRTUAL_HOST}/{_join(*names)}"

    def _former(self, kind, *names):
        return f"{_PREFIX}{kind}/{_join(self._virtual_host, *names)}"


def _join(*names):
    # A host may be named by its IPv6 address, but "::" in an address would name a subscription.
    return "/".join(name.translate(_ESCAPES).replace("::", "%3A%3A") for name in names if name)
