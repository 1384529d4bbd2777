"""Installs and starts Posthouse and OpenStack in the current directory."""

import configparser
import shlex
import shutil
import string
from pathlib import Path

import api
from processes import log, run, run_together, wait_for

HERE = Path(__file__).resolve().parent
DEPLOY = HERE.parent.parent / "deploy"
NODES = {"a": "10.9.0.1", "b": "10.9.0.2", "c": "10.9.0.3"}
PROJECTS = ("keystone", "placement", "glance", "nova", "neutron", "cinder", "ceilometer")
PASSWORD = "only-for-this-test"
DATABASE = "mysql+pymysql://root@127.0.0.1"


def unpack():
    """Unpacks the packages with the commands and paste files. Installing them would create users, databases and services."""
    run("""
        mkdir -p etc/meters.d run state/compute{1,2}/instances
        apt-get -o Acquire::Retries=3 download keystone {nova,cinder,glance,neutron,ceilometer,placement}-common openvswitch-{switch,common} \
            nova-{api,conductor,scheduler,compute} cinder-{api,scheduler,volume} glance-api neutron-api ceilometer-agent-notification
        for package in *.deb; do dpkg -x "$package" root; done
        cp root/usr/share/nova-common/api-paste.ini etc
    """)
    shutil.copytree(HERE / "lib", "lib")
    shutil.copytree(DEPLOY / "openstack", "driver")  # pip writes into the source directory
    run("/usr/bin/python3 -m pip install --no-index --no-deps --no-build-isolation --target lib ./driver")
    # Debian 12's Cinder cannot notify through any broker, because Debian's oslo.messaging strips read_deleted from the context.
    run("""
        cp -as /usr/lib/python3/dist-packages/cinder lib
        sed -i "s/get('read_deleted')/get('read_deleted', 'no')/" lib/cinder/context.py
    """)
    # Nova loads a hypervisor's driver only from its own package.
    run("""
        cp -as /usr/lib/python3/dist-packages/nova lib
        mv lib/fake_hypervisor.py lib/nova/virt
    """)


def start(processes):
    """Starts everything, and returns an api.Client."""
    configure()
    commands = configparser.ConfigParser()
    commands.read_string(render("commands.ini"))
    processes.commands.update(commands["infrastructure"], **commands["services"])

    # The cluster comes first, because the *-manage commands load the driver, which needs the CA file.
    log("starting Posthouse")
    start_cluster(processes)
    log("creating the databases")
    create_databases(processes)
    log("starting OpenStack")
    processes.start(*commands["infrastructure"])
    processes.wait_for_ports(5000, 6640)
    run("ovs-vsctl --no-wait init")
    client = api.Client(PASSWORD)
    grant_service_role(client)
    create_catalog(client)
    processes.start(*commands["services"])
    processes.wait_for_ports(8774, 8776, 9292, 9696, 9697)
    create_resources(client)
    discover_hosts(client)
    return client


def transport_url(user, virtual_host=""):
    hosts = ",".join(f"{user}:{PASSWORD}@{address}" for address in NODES.values())
    return f"posthouse://{hosts}/{virtual_host}"


def render(name, **variables):
    template = string.Template((HERE / "etc" / name).read_text())
    return template.substitute(variables, work=Path.cwd(), database=DATABASE, password=PASSWORD)


def configure():
    files = {name: render(name) for name in ("meters.yaml", "meters.d/volume.yaml", "uwsgi.ini")}
    for project in PROJECTS:
        variables = {"project": project, "transport_url": transport_url(project), "login": render("login.conf")}
        files[f"{project}.conf"] = render("common.conf", **variables) + render(f"{project}.conf", **variables)
    files["cell1.conf"] = render("cell1.conf", transport_url=transport_url("nova", "cell1"))
    for number in (1, 2):
        files[f"compute{number}.conf"] = render("compute.conf", number=number)
    for name, text in files.items():
        Path("etc", name).write_text(text)


def start_cluster(processes):
    """Follows the guides deploy.md and openstack.md."""
    run("ip link set lo up")
    run("posthouse cluster init --name cloud --nodes " + ",".join(f"{name}={address}" for name, address in NODES.items()))
    for number, (name, address) in enumerate(NODES.items(), 1):
        run(f"ip address add {address}/24 dev lo")
        # The generated files listen on every address, but these nodes share a machine.
        processes.commands[name] = f"""
            posthouse serve --config posthouse-cluster/{name}/posthouse.yaml --data data-{name} --cluster.bind {address}
            --amqp.listen 127.0.1.{number}:5672 --amqp.tls.listen {address}:5671 --admin.listen {address}:8672 --metrics.listen {address}:9672
        """
    start_nodes(processes)
    run(f"posthouse apply -f {shlex.quote(str(DEPLOY))}/policy/openstack.yaml")
    run("posthouse role add openstack --send 'openstack.org/om/#' --receive 'openstack.org/om/#' --create 'openstack.org/om/#'")
    for project in PROJECTS:
        run(f"echo {PASSWORD} | posthouse user add {project} --role openstack --password-stdin")


def start_nodes(processes):
    """Starts the nodes that are not running, and waits until the cluster is healthy."""
    processes.start(*NODES)
    run("posthouse cluster status --wait 3m")


def create_databases(processes):
    run("ovsdb-tool create state/ovs.db root/usr/share/openvswitch/vswitch.ovsschema")
    run("mariadb-install-db --no-defaults --user=root --datadir=$PWD/db --skip-name-resolve")
    processes.start("mariadb")
    processes.wait_for_ports(3306)
    for name in (*PROJECTS, "nova_api", "cell1"):
        run(f"mariadb --no-defaults --host 127.0.0.1 --execute 'create database {name} character set utf8'")
    keystone = "keystone-manage --config-file etc/keystone.conf"
    nova = "nova-manage --config-file etc/nova.conf"
    run_together(
        f"""
            {keystone} db_sync
            {keystone} fernet_setup --keystone-user root --keystone-group root
            {keystone} bootstrap --bootstrap-password {PASSWORD} --bootstrap-public-url {api.IDENTITY} --bootstrap-internal-url {api.IDENTITY}
        """,
        f"""
            {nova} api_db sync
            {nova} cell_v2 map_cell0 --database_connection {DATABASE}/nova
            {nova} cell_v2 create_cell --name cell1 --database_connection {DATABASE}/cell1 --transport-url {transport_url("nova", "cell1")}
        """,
        f"{nova} db sync --local_cell",
        f"{nova} --config-file etc/cell1.conf db sync --local_cell",
        "placement-manage --config-file etc/placement.conf db sync",
        "glance-manage --config-file etc/glance.conf db_sync",
        "cinder-manage --config-file etc/cinder.conf db sync",
        "neutron-db-manage --config-file etc/neutron.conf upgrade heads",
    )


def grant_service_role(client):
    """The services log in as admin. Neutron 2025.1 lets only the role "service" bind ports, and Zed does not create that role."""
    def find(kind, name):
        found = client.request("GET", f"{api.IDENTITY}/{kind}?name={name}")[kind]
        return found[0]["id"] if found else None

    role = find("roles", "service") or client.create(api.IDENTITY, "role", name="service").id
    client.request("PUT", f"{api.IDENTITY}/projects/{find('projects', 'admin')}/users/{find('users', 'admin')}/roles/{role}")


def create_catalog(client):
    urls = {"placement": api.PLACEMENT, "image": api.IMAGE, "compute": api.COMPUTE, "network": api.NETWORK, "volumev3": api.VOLUME}
    for kind, url in urls.items():
        service = client.create(api.IDENTITY, "service", type=kind, name=kind)
        client.create(api.IDENTITY, "endpoint", service_id=service.id, interface="public", url=url)


def create_resources(client):
    for name, ram in (("small", 64), ("large", 128)):
        client.create(api.COMPUTE, "flavor", id=name, name=name, ram=ram, vcpus=1, disk=1)
    client.image = client.request("POST", f"{api.IMAGE}/v2/images", {"name": "empty", "disk_format": "raw", "container_format": "bare"})["id"]
    client.request("PUT", f"{api.IMAGE}/v2/images/{client.image}/file", bytes(1 << 20))
    client.network = client.create(f"{api.NETWORK}/v2.0", "network", name="test").id
    client.create(f"{api.NETWORK}/v2.0", "subnet", network_id=client.network, ip_version=4, cidr="192.0.2.0/24", enable_dhcp=False)


def discover_hosts(client):
    def wait_for_items(count, url, key):
        wait_for(f"{count} {key} at {url}", lambda: len(client.request("GET", url)[key]) == count)

    wait_for_items(2, f"{api.PLACEMENT}/resource_providers", "resource_providers")
    run("nova-manage --config-file etc/nova.conf cell_v2 discover_hosts --by-service")
    wait_for_items(2, f"{api.NETWORK}/v2.0/agents", "agents")
    wait_for_items(1, f"{api.VOLUME}/scheduler-stats/get_pools", "pools")
