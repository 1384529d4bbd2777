"""Receives from the durable subscription billing, and fails over between nodes."""

import itertools
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress

from proton import ProtonException, Terminus, Timeout, symbol
from proton.reactor import ReceiverOption
from proton.utils import BlockingConnection, LinkDetached

URLS = ["amqp://127.0.0.1:5672", "amqp://127.0.0.1:5673", "amqp://127.0.0.1:5674"]
OPTIONS = {"heartbeat": 5, "timeout": 15}
TEMPORARY = {"amqp:link:detach-forced", "amqp:resource-limit-exceeded", "amqp:internal-error"}


class Billing(ReceiverOption):
    def apply(self, receiver):
        receiver.source.durability = Terminus.DELIVERIES
        receiver.source.expiry_policy = Terminus.EXPIRE_NEVER
        receiver.properties = {symbol("posthouse:subscription"): "billing"}


def bill(message):
    """Does the work, for as long as it takes. After an exception, the message comes again."""
    if gap := (message.annotations or {}).get("x-opt-posthouse-gap"):
        print("lost:", gap)
    body = message.body
    print("received:", body if isinstance(body, str) else bytes(body).decode())


def finish(job, receiver):
    """Lets Proton handle heartbeats until the job ends, and then settles its message."""
    while wait([job], timeout=0.5).not_done:
        with suppress(Timeout):
            receiver.connection.wait(job.done, timeout=0.1)
    if error := job.exception():
        print(f"failed: {error!r}", file=sys.stderr)
        receiver.fetcher.unsettled[0].local.failed = True  # without this, the attempt does not count
        receiver.release()
    else:
        receiver.accept()


def consume(connection, worker):
    # A node that is cut off from the others still sends heartbeats, but it ends this link.
    _quorum = connection.create_receiver("$quorum")  # noqa: F841
    receiver = connection.create_receiver("orders", options=Billing())
    while True:
        job = worker.submit(bill, receiver.receive(timeout=None))
        try:
            finish(job, receiver)
        except LinkDetached:
            finish(job, receiver)  # a node that shuts down also ends $quorum, but waits for the outcome
            raise


with suppress(KeyboardInterrupt), ThreadPoolExecutor(1) as worker:
    for url in itertools.cycle(URLS):
        try:
            with closing(BlockingConnection(url, **OPTIONS)) as connection:
                consume(connection, worker)
        except ProtonException as error:
            if isinstance(error, LinkDetached) and error.condition not in TEMPORARY:
                sys.exit(str(error))  # for example, another subscriber has taken over
            print(f"leaving {url}: {error}", file=sys.stderr)
            time.sleep(0.5)
