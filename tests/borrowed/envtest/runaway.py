#!/usr/bin/env python3
"""Lets one kind of object fill the store of three members under a real kube-apiserver.

Either custom resources with finalizers multiply, or a few ConfigMaps are rewritten in a loop. The filler keeps trying
for three compactions after its first refusal. No renewal of the nodes' leases may fail, a Deployment must be scalable,
and no alarm may be raised. The filler's objects are then deleted, and must be creatable again. It needs openssl.
"""

import argparse
import base64
import contextlib
import datetime
import http.client
import itertools
import json
import os
import socket
import ssl
import subprocess
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

QUOTA_BYTES = 32 << 20
OBJECT_BYTES = 128 << 10
# Secrets take about half of the quota, so that a loop of rewrites reaches it between two compactions.
SECRETS = QUOTA_BYTES // 2 // OBJECT_BYTES
REWRITTEN_CONFIGMAPS = 5
NODES = 200
# This is the kubelet's interval.
RENEWAL_SECONDS = 10
COMPACTION_SECONDS = 15
WAIT_SECONDS = 300
TOKEN = "runaway"
FULL = "database space exceeded"

LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
REPORTS = "/apis/example.io/v1/namespaces/default/reports"
CONFIGMAPS = "/api/v1/namespaces/default/configmaps"

Json = dict[str, Any]


class FullError(OSError):
    """The store has refused a write for lack of space."""


class ApiServer:
    """A client of kube-apiserver, with one connection for each thread."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.local = threading.local()

    def call(self, method: str, path: str, body: Json | None = None) -> None:
        if not hasattr(self.local, "connection"):
            context = ssl.create_default_context(cafile="cert.pem")
            self.local.connection = http.client.HTTPSConnection("127.0.0.1", self.port, timeout=60, context=context)
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind}
        try:
            self.local.connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = self.local.connection.getresponse()
            text = response.read().decode()
        except OSError:
            self.local.connection.close()
            raise
        if response.status >= 300:
            raise (FullError if FULL in text else OSError)(f"{method} {path}: {response.status} {text[:300]}")


class Resources:
    """Custom resources that multiply. Each has a finalizer, so Kubernetes updates it before it deletes it."""

    def __init__(self, api: ApiServer) -> None:
        self.api = api
        self.count = 0
        schema = {"openAPIV3Schema": {"type": "object", "properties": {"payload": {"type": "string"}}}}
        spec = {
            "group": "example.io",
            "scope": "Namespaced",
            "names": {"plural": "reports", "kind": "Report"},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        }
        definition = {"metadata": {"name": "reports.example.io"}, "spec": spec}
        api.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
        retry(OSError, api.call, "GET", REPORTS)

    def write(self) -> None:
        metadata = {"name": f"report-{self.count}", "finalizers": ["example.io/archive"]}
        report = {"apiVersion": "example.io/v1", "kind": "Report", "metadata": metadata, "payload": payload()}
        self.api.call("POST", REPORTS, report)
        self.count += 1

    def delete(self) -> None:
        self.delete_one(0)
        for number in range(1, self.count):
            # A deletion rewrites the object, so that very many of them have to wait for compactions.
            retry(FullError, self.delete_one, number)
        self.count = 0

    def delete_one(self, number: int) -> None:
        self.api.call("DELETE", f"{REPORTS}/report-{number}")
        self.api.call("PATCH", f"{REPORTS}/report-{number}", {"metadata": {"finalizers": None}})


class ConfigMaps:
    """A few ConfigMaps that are rewritten in turn."""

    def __init__(self, api: ApiServer) -> None:
        self.api = api
        self.count = 0

    def write(self) -> None:
        name = f"state-{self.count % REWRITTEN_CONFIGMAPS}"
        configmap = {"metadata": {"name": name}, "data": {"payload": payload()}}
        if self.count < REWRITTEN_CONFIGMAPS:
            self.api.call("POST", CONFIGMAPS, configmap)
        else:
            self.api.call("PUT", f"{CONFIGMAPS}/{name}", configmap)
        self.count += 1

    def delete(self) -> None:
        for number in range(REWRITTEN_CONFIGMAPS):
            self.api.call("DELETE", f"{CONFIGMAPS}/state-{number}")
        self.count = 0


def payload() -> str:
    return os.urandom(OBJECT_BYTES // 2).hex()


def retry(error: type[OSError], function: Callable[..., object], *args: object) -> None:
    """Calls a function until it no longer raises `error`."""
    deadline = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(error):
            function(*args)
            return
        time.sleep(0.5)
    function(*args)


def call_member(url: str, method: str, body: Json) -> Json:
    with urllib.request.urlopen(f"{url}/v3/{method}", json.dumps(body).encode(), timeout=60) as response:
        return json.load(response)


def count_compactions(url: str) -> int:
    """Returns the version of the key that kube-apiserver writes before each compaction."""
    found = call_member(url, "kv/range", {"key": base64.b64encode(b"compact_rev_key").decode()})
    return sum(int(pair["version"]) for pair in found.get("kvs", []))


@contextlib.contextmanager
def running(name: str, command: list[str]) -> Iterator[None]:
    """Runs a program for the duration of a block, and prints the end of its log if the block fails."""
    with open(f"{name}.log", "w+") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            yield
        except Exception:
            log.seek(0)
            print(f"--- the log of {name} ends with:\n{log.read()[-2000:]}")
            raise
        finally:
            process.kill()


def choose_ports(first: int, count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        wanted = range(first, first + count) if first else [0] * count
        return [stack.enter_context(socket.create_server(("127.0.0.1", port))).getsockname()[1] for port in wanted]


def start(stack: contextlib.ExitStack, args: argparse.Namespace) -> tuple[ApiServer, list[str]]:
    """Starts the members and kube-apiserver. Returns a client of the latter, and the client URLs of the members."""
    api_port, *ports = choose_ports(args.first_port, 7)
    urls = [f"http://127.0.0.1:{port}" for port in ports]
    clients, peers = urls[:3], urls[3:]
    cluster = ",".join(f"m{number}={peer}" for number, peer in enumerate(peers))
    for number, (client, peer) in enumerate(zip(clients, peers, strict=True)):
        flags = f"""--name=m{number} --initial-cluster={cluster} --quota-backend-bytes={QUOTA_BYTES}
            --listen-client-urls={client} --advertise-client-urls={client} --election-timeout=5000
            --listen-peer-urls={peer} --initial-advertise-peer-urls={peer}"""
        stack.enter_context(running(f"m{number}", [args.server, *flags.split()]))
    for client in clients:
        retry(OSError, count_compactions, client)

    openssl = """openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=runaway
        -keyout key.pem -out cert.pem -addext subjectAltName=IP:127.0.0.1"""
    subprocess.run(openssl.split(), check=True, capture_output=True)
    with open("tokens.csv", "w") as tokens:
        tokens.write(f"{TOKEN},admin,1,system:masters\n")
    flags = f"""--etcd-servers={",".join(clients)} --etcd-compaction-interval={COMPACTION_SECONDS}s
        --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --secure-port={api_port}
        --tls-cert-file=cert.pem --tls-private-key-file=key.pem --token-auth-file=tokens.csv
        --service-cluster-ip-range=10.0.0.0/24 --service-account-issuer=runaway --service-account-key-file=cert.pem
        --service-account-signing-key-file=key.pem"""
    stack.enter_context(running("kube-apiserver", [args.kube_apiserver, *flags.split()]))
    api = ApiServer(api_port)
    for path in ["/readyz", "/api/v1/namespaces/default", "/api/v1/namespaces/kube-node-lease"]:
        retry(OSError, api.call, "GET", path)
    return api, clients


def populate(api: ApiServer) -> None:
    for node in range(NODES):
        api.call("POST", LEASES, {"metadata": {"name": f"node-{node}"}, "spec": {"leaseDurationSeconds": 40}})
    labels = {"app": "web"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "web"}]}}
    spec = {"selector": {"matchLabels": labels}, "template": template}
    api.call("POST", DEPLOYMENTS, {"metadata": {"name": "web"}, "spec": spec})
    for number in range(SECRETS):
        secret = {"metadata": {"name": f"secret-{number}"}, "stringData": {"payload": payload()}}
        api.call("POST", "/api/v1/namespaces/default/secrets", secret)


def renew_leases(api: ApiServer, done: threading.Event) -> int:
    """Renews the leases in turn until `done` is set, and returns the number of renewals."""
    count = 0
    while not done.wait(RENEWAL_SECONDS / NODES):
        now = datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        api.call("PATCH", f"{LEASES}/node-{count % NODES}", {"spec": {"renewTime": now}})
        count += 1
    return count


def fill(filler: Resources | ConfigMaps) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    with contextlib.suppress(FullError):
        while time.monotonic() < deadline:
            filler.write()
        raise TimeoutError("the filler has not reached the quota")


def stay_full(api: ApiServer, members: list[str], filler: Resources | ConfigMaps, renewals: Future[int]) -> None:
    """Lets the filler retry, and scales the Deployment, until three compactions have happened."""
    # The key is written before the compaction, so the fourth write shows that the third compaction is over.
    goal = count_compactions(members[0]) + 4
    deadline = time.monotonic() + WAIT_SECONDS
    for replicas in itertools.count(2):
        if renewals.done():
            renewals.result()
        api.call("PATCH", f"{DEPLOYMENTS}/web/scale", {"spec": {"replicas": replicas}})
        with contextlib.suppress(FullError):
            for _ in range(20):
                filler.write()
        if count_compactions(members[0]) >= goal:
            return
        assert time.monotonic() < deadline, "kube-apiserver does not compact"
        time.sleep(0.5)


def check(stack: contextlib.ExitStack, args: argparse.Namespace) -> str:
    api, members = start(stack, args)
    populate(api)
    filler = Resources(api) if args.filler == "resources" else ConfigMaps(api)
    done = threading.Event()
    renewals = stack.enter_context(ThreadPoolExecutor()).submit(renew_leases, api, done)
    stack.callback(done.set)
    fill(filler)
    sizes = [int(call_member(member, "maintenance/status", {})["dbSize"]) for member in members]
    assert max(sizes) > 0.95 * QUOTA_BYTES, f"the filler was refused with stores of {sizes} bytes"
    if args.expect_outage:
        error = renewals.exception(WAIT_SECONDS)
        assert isinstance(error, FullError), f"a renewal failed for another reason: {error}"
        return "the nodes cannot renew their leases, as expected"

    stay_full(api, members, filler, renewals)
    filler.delete()
    for _ in range(2 * REWRITTEN_CONFIGMAPS):
        retry(FullError, filler.write)
    done.set()
    count = renewals.result()
    assert count >= NODES, f"only {count} leases were renewed"
    alarms = call_member(members[0], "maintenance/alarm", {"action": "GET"}).get("alarms")
    assert not alarms, f"there are alarms: {alarms}"
    return f"refused at {100 * max(sizes) // QUOTA_BYTES}% of the quota, and all {count} renewals passed"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--expect-outage", action="store_true", help="require that renewals fail, as with etcd")
    parser.add_argument("--first-port", type=int, default=0, help="the first of seven ports; by default any are used")
    parser.add_argument("filler", choices=["resources", "configmaps"], help="the objects that fill the store")
    parser.add_argument("kube_apiserver", type=os.path.abspath, help="the program kube-apiserver")
    parser.add_argument("server", type=os.path.abspath, help="the program kontiki or etcd")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory), contextlib.ExitStack() as stack:
        print(f"runaway {args.filler}, {os.path.basename(args.server)}: {check(stack, args)}")


if __name__ == "__main__":
    main()
