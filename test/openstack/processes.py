"""Runs commands and servers in the current directory."""

import concurrent.futures
import os
import shlex
import signal
import socket
import subprocess
import time


class Failure(Exception):
    """The cloud or the cluster did something wrong."""


def log(text):
    print(time.strftime("%T"), text, flush=True)


def run(command):
    """Runs a shell command, and returns its output."""
    result = subprocess.run(["bash", "-ec", command], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if result.returncode:
        raise Failure(f"{command}: exit status {result.returncode}\n{result.stdout[-2500:]}")
    return result.stdout


def run_together(*commands):
    with concurrent.futures.ThreadPoolExecutor(len(commands)) as pool:
        list(pool.map(run, commands))


def wait_for(description, condition, seconds=300):
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise Failure(f"waited {seconds} s for {description}")
        time.sleep(1)


class Processes:
    """Named servers. Each has its own process group and log file."""

    def __init__(self, logs):
        self._logs = logs
        self.commands = {}
        self._running = {}

    def start(self, *names):
        """Starts those that are not running."""
        for name in set(names) - set(self._running):
            with open(self._logs / f"{name}.log", "a") as output:
                self._running[name] = subprocess.Popen(
                    shlex.split(self.commands[name]), stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True)

    def signal(self, name, number):
        os.killpg(self._running[name].pid, number)

    def stop(self, *names):
        for name in names:
            self._running[name].terminate()
        self._wait(names)

    def kill(self, *names):
        for name in names:
            self.signal(name, signal.SIGKILL)
        self._wait(names)

    def _wait(self, names):
        for name in names:
            self._running.pop(name).wait(timeout=120)

    def check_running(self):
        for name, process in self._running.items():
            if process.poll() is not None:
                raise Failure(f"{name} has exited with status {process.returncode}")

    def wait_for_ports(self, *ports):
        for port in ports:
            wait_for(f"port {port}", lambda: self._is_listening(port))

    def _is_listening(self, port):
        self.check_running()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0
