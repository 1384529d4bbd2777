"""Appends the event and the server of each of Nova's versioned notifications to notifications.txt."""

import logging
import signal
import sys

import oslo_messaging
from oslo_config import cfg


class Endpoint:
    def info(self, context, publisher, event, payload, metadata):
        server = payload["nova_object.data"].get("uuid")
        with open("notifications.txt", "a") as file:
            file.write(f"{event} {server}\n")


logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s %(message)s")
cfg.CONF(sys.argv[1:])
transport = oslo_messaging.get_notification_transport(cfg.CONF)
targets = [oslo_messaging.Target(topic="versioned_notifications")]
oslo_messaging.get_notification_listener(transport, targets, [Endpoint()], executor="threading").start()
signal.pause()
