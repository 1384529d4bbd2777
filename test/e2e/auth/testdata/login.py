"""A qpid-proton client that logs in, sends a message to itself and says how that went, as one line of JSON.

Arguments: url, CA file, mechanism, user, password, certificate file, key file; "-" for none.
"""
import json
import sys

from proton import Message, SSLDomain
from proton.handlers import MessagingHandler
from proton.reactor import Container

url, ca, mechanism, user, password, cert, key = [None if a == "-" else a for a in sys.argv[1:]]


class Login(MessagingHandler):
    def __init__(self):
        super().__init__()
        self.result = {"in": False, "got": False}

    def on_start(self, event):
        event.container.connected = False
        options = {"allowed_mechs": mechanism, "reconnect": False, "allow_insecure_mechs": True}
        if user:
            options.update(user=user, password=password or "")
        if ca:
            domain = SSLDomain(SSLDomain.MODE_CLIENT)
            domain.set_trusted_ca_db(ca)
            domain.set_peer_authentication(SSLDomain.VERIFY_PEER_NAME)
            if cert:
                domain.set_credentials(cert, key, None)
            options["ssl_domain"] = domain
        self.connection = event.container.connect(url, **options)
        event.container.schedule(10, self)

    def on_connection_opened(self, event):
        self.result["in"] = True
        self.receiver = event.container.create_receiver(self.connection, "login")

    def on_link_opened(self, event):
        if event.receiver:
            event.container.create_sender(self.connection, "login")

    def on_sendable(self, event):
        if not self.result.get("sent"):
            self.result["sent"] = True
            event.sender.send(Message(body="hello"))

    def on_message(self, event):
        self.result["got"] = event.message.body == "hello"
        self.connection.close()

    def on_connection_closed(self, event):
        event.container.stop()

    def on_transport_error(self, event):
        self.result["condition"] = event.transport.condition.name
        self.result["text"] = event.transport.condition.description
        event.container.stop()

    def on_timer_task(self, event):
        event.container.stop()


login = Login()
Container(login).run()
print(json.dumps(login.result))
