"""The work that the cloud must finish without an error, and without a retry, while a fault happens."""

import concurrent.futures
import contextlib
import threading
from pathlib import Path

from processes import Failure, log, wait_for

HOST = "OS-EXT-SRV-ATTR:host"
PAUSE_SECONDS = 3  # between a worker's rounds


def use_server(client, server=None):
    server = server or client.create_server()
    server.wait_until("ACTIVE")
    first_host = server.get()[HOST]
    server.act("os-getConsoleOutput", length=1)

    server.act("resize", flavorRef="large")  # moves it to the other host
    server.wait_until("VERIFY_RESIZE")
    server.act("confirmResize")
    server.wait_until("ACTIVE")

    server.act("os-migrateLive", host=None, block_migration="auto")
    server.wait_until("ACTIVE")
    if server.get()[HOST] != first_host:
        raise Failure(f"server {server.id} has not migrated back to {first_host}")

    with new_volume(client) as volume:
        client.request("POST", f"{server.url}/os-volume_attachments", {"volumeAttachment": {"volumeId": volume.id}})
        volume.wait_until("in-use")
        server.delete()
        server.wait_until("deleted")
        volume.wait_until("available")

    for event in ("create", "resize_finish", "live_migration_post_dest", "volume_attach", "delete"):
        wait_for_line("notifications.txt", f"instance.{event}.end", server.id)


@contextlib.contextmanager
def new_volume(client):
    volume = client.create_volume()
    volume.wait_until("available")
    yield volume
    volume.delete()
    volume.wait_until("deleted")


def use_volume(client):
    with new_volume(client) as volume:
        wait_for_line("samples.json", "volume.create.end", volume.id)


def check_liveness(client):
    down = [service for service, alive in client.liveness().items() if not alive]
    if down:
        raise Failure(f"OpenStack reports these services as down: {down}")


def wait_for_line(file, event, id):
    """Waits until the listener or Ceilometer has recorded a notification."""
    def is_recorded():
        return any(event in line and id in line for line in Path(file).read_text().splitlines())

    wait_for(f"{event} of {id} in {file}", is_recorded)


@contextlib.contextmanager
def running(client):
    """Repeats the work during the block. Then lets each worker finish its round, and raises the first error."""
    ended = threading.Event()

    def repeat(work):
        work(client)
        rounds = 1
        while not ended.wait(PAUSE_SECONDS):
            work(client)
            rounds += 1
        log(f"  {work.__name__}: {rounds} rounds")

    # One server has a head start, so that the fault hits a resize as well as a boot.
    server = client.create_server()
    server.wait_until("ACTIVE")
    with concurrent.futures.ThreadPoolExecutor() as pool:
        workers = [pool.submit(repeat, work) for work in (use_server, use_volume, check_liveness)]
        workers.append(pool.submit(use_server, client, server))
        try:
            use_volume(client)  # meanwhile the workers get under way
            yield
        finally:
            ended.set()
    for worker in workers:
        worker.result()
