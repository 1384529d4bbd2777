"""The client side of SCRAM (RFC 5802, 7677) by Python's standard library alone. It speaks base64 in lines, as gsasl does:

    scram.py HASH USER PASSWORD
"""

import base64
import hashlib
import hmac
import os
import sys

algorithm, user, password = sys.argv[1:]


def say(text):
    print(base64.b64encode(text.encode()).decode(), flush=True)


def hear():
    text = base64.b64decode(sys.stdin.readline()).decode()
    return text, dict(part.split("=", 1) for part in text.split(",") if part)


def mac(key, text):
    return hmac.digest(key, text.encode(), algorithm)


nonce = base64.b64encode(os.urandom(18)).decode()
first = "n=%s,r=%s" % (user.replace("=", "=3D").replace(",", "=2C"), nonce)
say("n,," + first)

challenge, said = hear()
if not said["r"].startswith(nonce) or said["r"] == nonce:
    sys.exit("the server's nonce does not go on with ours: " + challenge)
salted = hashlib.pbkdf2_hmac(algorithm, password.encode(), base64.b64decode(said["s"]), int(said["i"]))
last = "c=%s,r=%s" % (base64.b64encode(b"n,,").decode(), said["r"])
signed = ",".join([first, challenge, last])
key = mac(salted, "Client Key")
signature = mac(hashlib.new(algorithm, key).digest(), signed)
proof = bytes(a ^ b for a, b in zip(key, signature))
say(last + ",p=" + base64.b64encode(proof).decode())

final, said = hear()
if not hmac.compare_digest(base64.b64decode(said.get("v", "")), mac(mac(salted, "Server Key"), signed)):
    sys.exit("the server does not know the password: " + final)
print("server trusted")
