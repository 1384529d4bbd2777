"""Sending from several native threads of a process that eventlet has patched, such as an API service under uWSGI.

Eventlet gives each native thread its own hub. A green thread runs only while its native thread waits in that hub, and a
green lock or queue cannot wake a waiter in another hub. So the main thread's connection cannot serve other native threads.
They share a second connection, whose I/O thread is native, and get their results through a Mailbox.

The main thread keeps a green I/O thread. Most services have no other native thread, and one that logs could hang on the
green lock of their log handlers. A listener's I/O thread is green too, in the same hub as oslo.messaging's threads for it.
"""

import collections
import os
import queue
import selectors
import socket
import sys


def is_outside_main_hub():
    """Reports whether eventlet has patched threading, and the caller runs in a native thread other than the main one."""
    patcher = sys.modules.get("eventlet.patcher")
    if not patcher or not patcher.is_monkey_patched("thread"):
        return False
    return native_threading().get_native_id() != os.getpid()  # on Linux they are equal in the main thread, also after a fork


def native_threading():
    """Returns the module threading as it was before eventlet patched it."""
    return sys.modules["eventlet.patcher"].original("threading")


class Mailbox:
    """A queue.Queue for one reader, to which any hub can put. Unlike a native queue, it lets the reader's hub run."""

    def __init__(self):
        self._lock = native_threading().Lock()  # guards the fields below; nothing yields while it is held
        self._items = collections.deque()
        self._wake_out = None  # set while the reader waits

    def put(self, item):
        with self._lock:
            self._items.append(item)
            if self._wake_out:
                self._wake_out.send(b"x")
                self._wake_out = None

    def get(self, timeout=None):
        wake_in, wake_out = socket.socketpair()
        with wake_in, wake_out, selectors.DefaultSelector() as selector:
            wake_out.setblocking(False)
            selector.register(wake_in, selectors.EVENT_READ)
            with self._lock:
                if self._items:
                    return self._items.popleft()
                self._wake_out = wake_out
            try:
                selector.select(timeout)
            finally:
                with self._lock:
                    self._wake_out = None
        with self._lock:
            if not self._items:
                raise queue.Empty
            return self._items.popleft()
