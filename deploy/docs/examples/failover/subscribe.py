"""Bills each order once, and fails over between nodes."""

import itertools
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress

from proton import ProtonException, Terminus, Timeout, symbol
from proton.reactor import ReceiverOption
from proton.utils import BlockingConnection, LinkDetached

URLS = ["amqp://127.0.0.1:5672", "amqp://127.0.0.1:5673", "amqp://127.0.0.1:5674"]
TEMPORARY = {"amqp:link:detach-forced", "amqp:resource-limit-exceeded", "amqp:internal-error"}
billed = set()


class Billing(ReceiverOption):
    def apply(self, receiver):
        receiver.source.durability = Terminus.DELIVERIES
        receiver.source.expiry_policy = Terminus.EXPIRE_NEVER
        receiver.properties = {symbol("posthouse:subscription"): "billing"}


def bill(order, url):
    if order in billed:
        print(order, "came again; skipped")
    else:
        print(order, "billed, from", url)
        billed.add(order)


def consume(connection, url, worker):
    # A node ends this link when it is cut off from the other nodes, or is shutting down.
    _quorum = connection.create_receiver("$quorum")  # noqa: F841
    receiver = connection.create_receiver("orders", options=Billing())
    while True:
        order = bytes(receiver.receive(timeout=None).body).decode()
        # Proton reads heartbeats only during its own calls, so work that may be slow needs a thread.
        job = worker.submit(bill, order, url)
        while wait([job], timeout=0.5).not_done:
            with suppress(Timeout):
                connection.wait(job.done, timeout=0.1)
        job.result()  # raises the job's exception, if any
        receiver.accept()


with suppress(KeyboardInterrupt), ThreadPoolExecutor(1) as worker:
    for url in itertools.cycle(URLS):
        try:
            with closing(BlockingConnection(url, heartbeat=5, timeout=15)) as connection:
                consume(connection, url, worker)
        except ProtonException as error:
            if isinstance(error, LinkDetached) and error.condition not in TEMPORARY:
                sys.exit(str(error))  # for example, another subscriber has taken over
            print(f"leaving {url}: {error}", file=sys.stderr)
            time.sleep(0.5)
