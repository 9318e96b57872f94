"""Applies, reads the placement, migrates and watches, with the client that openapi-python-client has generated."""

import json
import os
import ssl
from collections.abc import Iterator

from weft_client import Client
from weft_client.api.applications import apply
from weft_client.api.bindings import bindings
from weft_client.api.migrations import migrate
from weft_client.models import ApplyJsonBody, ApplyResponse, Binding, Changed, ListBinding, MigrationRequest

SLOT = "default/generated/web#0"

certs = os.environ["CERTS"]
tls = ssl.create_default_context(cafile=f"{certs}/ca.crt")
tls.verify_flags |= ssl.VERIFY_X509_STRICT  # The default since Python 3.13.
tls.load_cert_chain(f"{certs}/tls.crt", f"{certs}/tls.key")
client = Client(f"https://{os.environ['LEAD']}", verify_ssl=tls, raise_on_unexpected_status=True)


def serving() -> Iterator[Binding]:
    """The generated functions read a response to its end, which a watch never reaches."""
    with client.get_httpx_client().stream("GET", "/v1/watch/bindings") as response:
        for event in map(json.loads, response.iter_lines()):
            if event["event"] == "put":
                binding = Binding.from_dict(event["item"])
                if (binding.slot, binding.state, binding.phase) == (SLOT, "active", "ready"):
                    yield binding


web = {"name": "web", "image": "busybox:1.37", "command": ["httpd", "-f", "-h", "/tmp"], "ports": [{"name": "http", "port": 80}]}
goal = {"apiVersion": "weft.dev/v1alpha1", "kind": "MeshApplication", "metadata": {"name": "generated"}, "spec": {"services": [web]}}
applied = apply.sync(client=client, body=ApplyJsonBody.from_dict(goal))
assert isinstance(applied, ApplyResponse), applied
changes = serving()
next(changes)

placed = bindings.sync(client=client)
assert isinstance(placed, ListBinding), placed
(source,) = (it.cluster for it in placed.items if it.slot == SLOT)
(target,) = {"berlin", "paris"} - {source}
moved = migrate.sync(client=client, body=MigrationRequest(slot=SLOT, to=target))
assert isinstance(moved, Changed), moved
next(it for it in changes if it.cluster == target)
print(f"from {source} to {target}", end="")
