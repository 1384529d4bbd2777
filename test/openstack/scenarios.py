"""The scenarios. Each leaves the cloud as it found it. A sleep is the length of a fault."""

import signal
import time

import api
import workload
from deployment import NODES, start_nodes
from processes import Failure, log, run


def calm(processes, client):
    with workload.running(client):
        pass


def node_kill(processes, client):
    with workload.running(client):
        for _ in range(2):
            processes.kill(busiest_node())
            time.sleep(10)
            start_nodes(processes)


def rolling_restart(processes, client):
    with workload.running(client):
        for node in NODES:
            processes.stop(node)
            start_nodes(processes)


def frozen_node(processes, client):
    with workload.running(client):
        node = busiest_node()
        processes.signal(node, signal.SIGSTOP)
        time.sleep(70)  # a service that stayed with this node would exceed its RPC timeout and service_down_time, both 60 s
        processes.signal(node, signal.SIGCONT)
        start_nodes(processes)


def all_nodes_killed(processes, client):
    with workload.running(client):
        processes.kill(*NODES)
        time.sleep(10)
        start_nodes(processes)


def threaded_neutron_api(processes, client):
    """Debian 12 runs neutron-api with eventlet in a server with native threads. Each update sends a fanout and notifications."""
    url = f"{api.THREADED_NETWORK}/v2.0/networks/{client.network}"
    client.request("GET", url)  # waits until the application has loaded
    for number in range(20):
        client.request("PUT", url, {"network": {"name": f"name{number}"}}, timeout=30)


def services_away(processes, client):
    """Requests that the API accepts while services are stopped or dead take effect when those return."""
    services = ("compute1", "ovs-agent1", "nova-super-conductor", "cinder-scheduler", "cinder-volume", "ceilometer")
    for end in (processes.stop, processes.kill):
        old_server = client.create_server(host="compute1")
        volume = client.create_volume()
        old_server.wait_until("ACTIVE")
        volume.wait_until("available")

        end(*services)
        old_server.delete()
        volume.delete()
        new_server = client.create_server()
        processes.start(*services)

        old_server.wait_until("deleted")
        volume.wait_until("deleted")
        new_server.wait_until("ACTIVE")
        workload.wait_for_line("samples.json", "volume.delete.start", volume.id)
        new_server.delete()
        new_server.wait_until("deleted")


def busiest_node():
    connections = {node: run(f"ss -Htn state established dst {address}:5671").count("\n") for node, address in NODES.items()}
    log(f"  connections: {connections}")
    if not any(connections.values()):
        raise Failure("no service is connected to Posthouse")
    return max(connections, key=connections.get)


ALL = {
    scenario.__name__: scenario
    for scenario in (calm, threaded_neutron_api, node_kill, rolling_restart, frozen_node, all_nodes_killed, services_away)
}
