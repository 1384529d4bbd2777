"""One AMQP connection to one node: a socket, optional TLS, and Proton's protocol engine.

The socket and TLS are Python's, not those of Proton's reactor. So eventlet can patch them, and a certificate can name an
IP address.
"""

import socket
import ssl
import time
import uuid

import proton

_CHUNK = 64 * 1024


class Disconnected(Exception):
    """The connection has failed, or must be replaced by one to another node."""


class LoginFailed(Disconnected):
    """The node refused the login, or TLS failed in a way that a retry does not change."""


def tls_context(options):
    """Returns the TLS settings for the options, or None for plain TCP."""
    if not (options.ssl or options.ssl_ca_file or options.ssl_cert_file or options.token_file):
        return None
    try:
        context = ssl.create_default_context(cafile=options.ssl_ca_file or None)
        if options.ssl_cert_file:
            context.load_cert_chain(options.ssl_cert_file, options.ssl_key_file or None)
    except OSError as e:
        raise ValueError(f"cannot load ssl_ca_file={options.ssl_ca_file}, ssl_cert_file={options.ssl_cert_file} "
                         f"and ssl_key_file={options.ssl_key_file}: {e}") from e
    return context


def read_token(host, path):
    """Returns the token in a file. The file may be in the middle of being replaced, so a failure to read it is not final."""
    if not host.username or host.password:
        raise LoginFailed("with token_file, each host of the transport URL needs a user and no password; write USER@HOST")
    with open(path, encoding="ascii") as file:
        token = file.read().strip()
    if not token:
        raise Disconnected(f"token_file={path} is empty")
    return token


def port_of(host, tls):
    return host.port or (5671 if tls else 5672)


def describe(condition):
    """Returns an AMQP error as text."""
    return f"{condition.name}: {condition.description}" if condition else "no reason given"


class Wire:
    """A connection with its main session. Only the constructor blocks. Methods raise Disconnected or OSError on failure."""

    def __init__(self, host, options, tls):
        self._token = read_token(host, options.token_file) if options.token_file else None
        self.socket = socket.create_connection((host.hostname, port_of(host, tls)), options.connect_timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.setblocking(False)
        self.output = bytearray()  # bytes that the socket has not taken yet
        self._tls = None
        self._handshaking = tls is not None
        if tls:
            self._tls_in, self._tls_out = ssl.MemoryBIO(), ssl.MemoryBIO()
            self._tls = tls.wrap_bio(self._tls_in, self._tls_out, server_hostname=host.hostname)

        self._events = proton.Collector()
        self.connection = proton.Connection()
        self.connection.collect(self._events)
        self.connection.container = f"oslo-{socket.gethostname()}-{uuid.uuid4().hex[:12]}"
        self.connection.hostname = host.hostname
        # The driver resends by itself, and a rejection tells it early to look for another node.
        self.connection.properties = {proton.symbol("posthouse:outage"): "reject"}
        self._transport = proton.Transport()
        self._transport.idle_timeout = options.idle_timeout
        self._sasl = self._transport.sasl()
        self._sasl.allow_insecure_mechs = bool(tls or options.plain_without_tls)  # Proton does not know about the TLS layer
        if self._token:
            self.connection.user, self.connection.password = host.username, self._token
            self._sasl.allowed_mechs("PLAIN")
        elif host.username:
            self.connection.user, self.connection.password = host.username, host.password or ""
            self._sasl.allowed_mechs("SCRAM-SHA-512 SCRAM-SHA-256 PLAIN")
        else:
            self._sasl.allowed_mechs("EXTERNAL" if options.ssl_cert_file else "ANONYMOUS")
        self._transport.bind(self.connection)
        self.connection.open()
        self.session = self.connection.session()
        self.session.open()

    def read(self):
        """Passes the bytes that have arrived to Proton, and checks the idle timeout."""
        try:
            data = self.socket.recv(_CHUNK)
        except BlockingIOError:
            data = None
        if data == b"":
            unopened = not self._tls and self.connection.state & proton.Endpoint.REMOTE_UNINIT
            raise Disconnected("the node closed the connection" + ("; if that is a TLS port, set ssl=true" if unopened else ""))
        if self._tls:
            data = self._decrypt(data or b"")
        while data and (capacity := self._transport.capacity()) > 0:
            self._transport.push(data[:capacity])
            data = data[capacity:]
        self._transport.tick(time.monotonic())

    def _decrypt(self, data):
        self._tls_in.write(data)
        plain = b""
        try:
            if self._handshaking:
                self._tls.do_handshake()
                self._handshaking = False
            while chunk := self._tls.read(_CHUNK):
                plain += chunk
        except (ssl.SSLWantReadError, ssl.SSLZeroReturnError):
            pass
        except ssl.SSLError as e:
            raise LoginFailed(f"TLS failed: {e}; check the port, ssl_ca_file and ssl_cert_file") from None
        return plain

    def events(self):
        """Yields Proton's events, and then raises Disconnected if the connection has ended."""
        while event := self._events.peek():
            self._events.pop()
            yield event
        if self.connection.state & proton.Endpoint.REMOTE_CLOSED:
            raise Disconnected(f"the node closed the connection: {describe(self.connection.remote_condition)}")
        if condition := self._transport.condition:
            if condition.name == "amqp:unauthorized-access" and self._sasl.outcome not in (proton.SASL.SYS, proton.SASL.TEMP):
                remedy = "check the user and password in the transport URL" + ("" if self._tls else ", and set ssl=true")
                if self._token:
                    remedy = "the node's log says why it refuses the token in token_file"
                raise LoginFailed(f"login failed: {condition.description}; {remedy}")
            raise Disconnected(describe(condition))

    def write(self):
        """Sends as much of Proton's output as the socket takes. If any is left, output is not empty."""
        while True:
            while not self._handshaking and len(self.output) < _CHUNK and (size := self._transport.pending()) > 0:
                data = self._transport.peek(min(size, _CHUNK))
                self._transport.pop(len(data))
                if self._tls:
                    self._tls.write(data)
                    data = self._tls_out.read()
                self.output += data
            if self._tls:
                self.output += self._tls_out.read()
            if not self.output:
                return
            try:
                del self.output[:self.socket.send(self.output)]
            except BlockingIOError:
                return

    def close(self):
        self.socket.close()
        self._transport.unbind()
        self._events.release()
