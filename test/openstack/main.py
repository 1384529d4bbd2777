"""Runs an OpenStack control plane on three Posthouse nodes, and injects faults. Needs root. See test/README.md."""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path

import deployment
import scenarios
from processes import Processes, log

# The kernel kills every process of a PID namespace when the first one exits, and these options kill that one when this
# program ends. So no server outlives the test, even after SIGKILL.
IN_NAMESPACES = ["setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
TIMEOUT_SECONDS = 3600


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=os.path.abspath, help="the posthouse binary")
    parser.add_argument("logs", type=os.path.abspath, help="the directory for the logs")
    parser.add_argument("--only", nargs="+", choices=scenarios.ALL, default=list(scenarios.ALL), help="the scenarios to run")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    return run_scenarios(arguments) if arguments.inside else run_in_namespaces(arguments)


def run_in_namespaces(arguments):
    """Prepares a temporary directory, which needs the network, and then runs this program again without one."""
    os.makedirs(arguments.logs, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="posthouse-openstack-") as work:
        os.chdir(work)
        deployment.unpack()
        shutil.copy(arguments.binary, "root/usr/bin/posthouse")
        environment = {
            "PATH": f"{work}/root/usr/bin:{work}/root/usr/sbin:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": work,
            "LANG": "C.UTF-8",
            "PYTHONPATH": f"{work}/lib",
            "OVS_RUNDIR": f"{work}/run",
            "EVENTLET_NO_GREENDNS": "yes",
        }
        command = [*IN_NAMESPACES, sys.executable, __file__, arguments.binary, arguments.logs, "--inside", "--only", *arguments.only]
        return subprocess.run(command, env=environment, timeout=TIMEOUT_SECONDS).returncode


def run_scenarios(arguments):
    processes = Processes(Path(arguments.logs))
    client = deployment.start(processes)
    failed = []
    for name in arguments.only:
        log(name)
        try:
            scenarios.ALL[name](processes, client)
            processes.check_running()
        except Exception:
            traceback.print_exc()
            failed.append(name)
    log(f"failed: {', '.join(failed)}; the logs are in {arguments.logs}" if failed else "all scenarios passed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
