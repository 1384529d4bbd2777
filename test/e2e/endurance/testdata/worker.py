"""Consumes 60 messages of the queue "python". For each it makes a request, and prints the message's ID.

Arguments: URL, CA file, user, password.
"""
import sys

from proton import Message, ProtonException, SSLDomain
from proton.utils import BlockingConnection, SyncRequestResponse

url, ca, user, password = sys.argv[1:]
domain = SSLDomain(SSLDomain.MODE_CLIENT)
domain.set_trusted_ca_db(ca)
domain.set_peer_authentication(SSLDomain.VERIFY_PEER)

try:
    connection = BlockingConnection(url, timeout=10, ssl_domain=domain, user=user, password=password, allowed_mechs="PLAIN")
    receiver = connection.create_receiver("python", credit=5)
    calls = SyncRequestResponse(connection, "calls")
    for _ in range(60):
        message = receiver.receive()
        calls.call(Message(body="ping"))
        print(message.id, flush=True)
        receiver.accept()
    connection.close()
except ProtonException as error:
    sys.exit(f"python: {error}")
