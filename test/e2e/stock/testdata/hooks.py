# This is put before each Python program of the documentation. hooks.go is the same for Go.
import sys
import time
from os.path import expandvars as expand  # fills in the nodes' addresses


def do_job(body):
    """Stands for the application's work."""
    if not isinstance(body, str):
        body = bytes(body).decode()
    sys.stdout.write(f"started: {body}\n")  # in one write, because another thread may log
    if "poison" in body:
        raise RuntimeError("the job has failed")
    if "slow" in body:
        time.sleep(7)
    sys.stdout.write(f"done: {body}\n")


