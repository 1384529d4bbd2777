"""A minimal client of OpenStack's REST APIs."""

import json
import urllib.error
import urllib.request

from processes import Failure, wait_for

IDENTITY = "http://127.0.0.1:5000/v3"
PLACEMENT = "http://127.0.0.1:8778"
IMAGE = "http://127.0.0.1:9292"
COMPUTE = "http://127.0.0.1:8774/v2.1"
VOLUME = "http://127.0.0.1:8776/v3"
NETWORK = "http://127.0.0.1:9696"
THREADED_NETWORK = "http://127.0.0.1:9697"


class NotFound(Failure):
    pass


class Client:
    def __init__(self, password):
        self.image = None  # the ID, for new servers
        self.network = None  # likewise
        self._headers = {"Accept": "application/json", "X-OpenStack-Nova-API-Version": "2.79"}
        admin = {"name": "admin", "domain": {"id": "default"}}
        identity = {"methods": ["password"], "password": {"user": {**admin, "password": password}}}
        self.request("POST", f"{IDENTITY}/auth/tokens", {"auth": {"identity": identity, "scope": {"project": admin}}})

    def request(self, method, url, body=None, timeout=300):
        content_type = "application/octet-stream" if isinstance(body, bytes) else "application/json"
        if isinstance(body, dict):
            body = json.dumps(body).encode()
        request = urllib.request.Request(url, body, {**self._headers, "Content-Type": content_type}, method=method)
        try:
            with urllib.request.urlopen(request, timeout=timeout) as response:
                if token := response.headers["X-Subject-Token"]:
                    self._headers["X-Auth-Token"] = token
                return json.loads(response.read() or "{}")
        except urllib.error.HTTPError as error:
            kind = NotFound if error.code == 404 else Failure
            raise kind(f"{method} {url}: {error.code} {error.read()[:300]}") from None

    def create(self, service, kind, **fields):
        created = self.request("POST", f"{service}/{kind}s", {kind: fields})
        return Resource(self, service, kind, created[kind]["id"])

    def create_server(self, **fields):
        return self.create(COMPUTE, "server", name="test", flavorRef="small", imageRef=self.image, networks=[{"uuid": self.network}], **fields)

    def create_volume(self):
        return self.create(VOLUME, "volume", size=1)

    def liveness(self):
        """Returns whether each service and agent counts as alive. Those on compute hosts report through Posthouse."""
        alive = {}
        for url in (COMPUTE, VOLUME):
            for service in self.request("GET", f"{url}/os-services")["services"]:
                alive[service["binary"], service["host"]] = service["state"] == "up"
        for agent in self.request("GET", f"{NETWORK}/v2.0/agents")["agents"]:
            alive[agent["binary"], agent["host"]] = agent["alive"]
        return alive


class Resource:
    """A server, a volume or another object of the cloud."""

    def __init__(self, client, service, kind, id):
        self._client = client
        self._kind = kind
        self.id = id
        self.url = f"{service}/{kind}s/{id}"

    def get(self):
        return self._client.request("GET", self.url)[self._kind]

    def act(self, action, **arguments):
        self._client.request("POST", f"{self.url}/action", {action: arguments or None})

    def delete(self):
        self._client.request("DELETE", self.url)

    def wait_until(self, state):
        wait_for(f"{self._kind} {self.id} to be {state}", lambda: self._state() == state)

    def _state(self):
        try:
            fields = self.get()
        except NotFound:
            return "deleted"
        if "error" in fields["status"].lower():
            raise Failure(f"{self._kind} {self.id} has the status {fields['status']}: {fields.get('fault')}")
        return fields.get("OS-EXT-STS:task_state") or fields["status"]
