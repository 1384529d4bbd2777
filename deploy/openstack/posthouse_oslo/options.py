"""The driver's configuration. The query of a transport URL overrides these options."""

import copy

from oslo_config import cfg
from oslo_messaging._drivers import common

GROUP = "oslo_messaging_posthouse"

STORED, DIRECT, COMPATIBLE = "stored", "direct", "compatible"

OPTIONS = [
    cfg.StrOpt("mode", default=STORED, help="How requests travel.", choices=[
        (STORED, "Store calls, casts and fanouts until a server takes them, as RabbitMQ does."),
        (DIRECT, "Route requests to running servers only. They need no quorum. Servers take no stored requests."),
        (COMPATIBLE, "Send as the amqp:// driver does, and receive from that driver and from all modes. Use it during a migration."),
    ]),
    cfg.BoolOpt("ssl", default=False,
                help="Connect with TLS, and verify the node's certificate. Setting ssl_ca_file, ssl_cert_file or token_file implies it."),
    cfg.StrOpt("ssl_ca_file", help="PEM file of the CA that signed the nodes' certificates. The default is the system's CAs."),
    cfg.StrOpt("ssl_cert_file", help="PEM file of a client certificate. It is the login if the URL names no user."),
    cfg.StrOpt("ssl_key_file", help="PEM file of the client certificate's key, unless ssl_cert_file contains the key."),
    cfg.StrOpt("token_file", help="File of an issuer's token, which replaces the password of the URL's user. "
                                  "It is read for each connection, and implies ssl."),
    cfg.BoolOpt("plain_without_tls", default=False,
                help="Allow SASL PLAIN without TLS, which exposes the password. The nodes need amqp.plain-without-tls too."),
    cfg.IntOpt("connect_timeout", default=10, min=1, help="Seconds to wait for a node before trying the next one."),
    cfg.IntOpt("idle_timeout", default=30, min=2, help="Seconds of silence after which a connection counts as lost."),
    cfg.IntOpt("cast_timeout", min=1,
               help="Seconds until a cast raises MessagingTimeout. By default, a stored cast waits 300 for the cluster, "
                    "and a direct one 30 for a server."),
    cfg.IntOpt("fanout_expiry", default=1800, min=1, help="Seconds for which the cluster stores fanouts for a disconnected server."),
    cfg.IntOpt("reply_timeout", default=60, min=1, help="Seconds that a server tries to deliver a reply to a disconnected caller."),
    cfg.IntOpt("notification_prefetch", default=100, min=1,
               help="Unacknowledged notifications that a listener holds per topic and priority. A larger batch size raises it."),
    cfg.DictOpt("pool_limits", default={},
                help="Limits that a listener requests for its pool, such as max-messages:500000,max-age:2d,overflow:drop-newest. "
                     "They apply per topic and priority, within the caps of the cluster's policy."),
]


def load(conf, url):
    """Registers the options, and returns their values for a transport URL."""
    conf.register_opts(OPTIONS, group=GROUP)
    return common.ConfigOptsProxy(conf, url, GROUP)[GROUP]


def list_opts():
    """Returns the options for oslo-config-generator."""
    return [(GROUP, copy.deepcopy(OPTIONS))]
