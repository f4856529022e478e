#!/usr/bin/env python3
"""Measures what a real kube-apiserver costs its etcd endpoint when that holds many objects.

The server may be Kontiki or etcd, and the API server reaches it with mutual TLS. One ConfigMap is created through
the API server, and its stored form is copied under many names. The script then times the API server's startup and
its lists, and prints the server's CPU time for each. It needs openssl.
"""

import argparse
import base64
import contextlib
import http.client
import json
import os
import socket
import ssl
import subprocess
import tempfile
import time

TOKEN = "benchmark"
PREFIX = "/registry/configmaps/default/"
COLLECTION = "/api/v1/namespaces/default/configmaps"
# Only the metadata is requested, so that the client's parsing does not dominate.
METADATA = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"
WAIT_SECONDS = 600


def free_ports(count: int) -> list[int]:
    """Returns ports that are free. They differ, because all are held until the last has been chosen."""
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def object_name(number):
    return f"object-{number:08}"


@contextlib.contextmanager
def running(command, log_name):
    """Runs a program for the duration of a block, and prints the end of its log if the block fails."""
    with open(log_name, "w+") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            yield process
        except Exception:
            log.seek(0)
            print(log.read()[-3000:])
            raise
        finally:
            process.kill()


@contextlib.contextmanager
def measured(name, server):
    """Prints the duration of a block, and the server's CPU time in it."""

    def cpu_seconds():
        with open(f"/proc/{server.pid}/stat") as stat:
            return sum(map(int, stat.read().rsplit(") ", 1)[1].split()[11:13])) / os.sysconf("SC_CLK_TCK")

    started, before = time.monotonic(), cpu_seconds()
    yield
    elapsed, cpu = time.monotonic() - started, cpu_seconds() - before
    with open(f"/proc/{server.pid}/status") as status:
        anonymous = next(int(line.split()[1]) for line in status if line.startswith("RssAnon:")) * 1024 / 1e6
    print(f"  {name}: {elapsed:.1f} s; the server used {cpu:.2f} CPU-seconds and has {anonymous:.0f} MB", flush=True)


def request(port, path, body=None, accept="application/json"):
    """Sends one request to the server or the API server, and returns the body of a successful response."""
    context = ssl.create_default_context(cafile="ca.pem")
    context.load_cert_chain("cert.pem", "key.pem")
    headers = {"Accept": accept, "Content-Type": "application/json"}
    if not path.startswith("/v3/"):
        headers["Authorization"] = f"Bearer {TOKEN}"
    with contextlib.closing(http.client.HTTPSConnection("127.0.0.1", port, context=context)) as connection:
        connection.request("GET" if body is None else "POST", path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        text = response.read()
    if response.status >= 300:
        raise OSError(f"{path} returned {response.status}: {text[:200]}")
    return text


def wait_for(process, port, path, body=None):
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            return request(port, path, body)
        except OSError:
            if process.poll() is not None or time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def make_credentials():
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1"
    commands = [
        f"{new} -subj /CN=ca -keyout ca.key -out ca.pem -addext keyUsage=keyCertSign",
        f"{new} -subj /O=benchmark -keyout key.pem -out cert.pem -CA ca.pem -CAkey ca.key"
        " -addext basicConstraints=CA:false -addext subjectAltName=IP:127.0.0.1",
    ]
    for command in commands:
        subprocess.run(command.split(), check=True, capture_output=True)
    with open("tokens.csv", "w") as tokens:
        tokens.write(f"{TOKEN},admin,1,system:masters\n")


def copy_first_object(port, count):
    def encode(data):
        return base64.b64encode(data).decode()

    first = object_name(0).encode()
    stored = json.loads(request(port, "/v3/kv/range", {"key": encode(PREFIX.encode() + first)}))["kvs"][0]["value"]
    stored = base64.b64decode(stored)
    for start in range(1, count, 100):
        names = [object_name(number).encode() for number in range(start, min(start + 100, count))]
        puts = [{"key": encode(PREFIX.encode() + name), "value": encode(stored.replace(first, name))} for name in names]
        request(port, "/v3/kv/txn", {"success": [{"request_put": put} for put in puts]})


def list_all(port, expected):
    count, token = 0, ""
    while token is not None:
        page = json.loads(request(port, f"{COLLECTION}?limit=500&continue={token}", accept=METADATA))
        count, token = count + len(page["items"]), page["metadata"].get("continue")
    assert count == expected, f"the list has {count} objects"


def measure(args):
    make_credentials()
    port, peer_port, api_port = free_ports(3)
    url = f"https://127.0.0.1:{port}"
    server_command = f"""--data-dir=data --listen-client-urls={url} --advertise-client-urls={url}
        --listen-peer-urls=http://127.0.0.1:{peer_port} --quota-backend-bytes={8 << 30} --snapshot-count=10000
        --cert-file=cert.pem --key-file=key.pem --trusted-ca-file=ca.pem --client-cert-auth""".split()
    api_command = [args.kube_apiserver] + f"""--etcd-servers={url} --etcd-cafile=ca.pem --etcd-certfile=cert.pem
        --etcd-keyfile=key.pem --bind-address=127.0.0.1 --secure-port={api_port} --tls-cert-file=cert.pem
        --tls-private-key-file=key.pem --token-auth-file=tokens.csv --service-cluster-ip-range=10.0.0.0/24
        --advertise-address=192.0.2.1 --service-account-issuer=benchmark --service-account-key-file=cert.pem
        --service-account-signing-key-file=key.pem""".split()
    with running([args.server] + server_command + args.server_flags, "server.log") as server:
        wait_for(server, port, "/v3/maintenance/status", {})
        with running(api_command, "api.log") as api:
            data = {"payload": os.urandom(args.object_bytes // 2).hex()}
            wait_for(api, api_port, COLLECTION, {"metadata": {"name": object_name(0)}, "data": data})
        copy_first_object(port, args.objects)
        time.sleep(10)
        for cache in ["true", "false"]:
            print(f"--watch-cache={cache}")
            with running(api_command + [f"--watch-cache={cache}"], "api.log") as api:
                with measured("startup, until a list of the objects is served", server):
                    wait_for(api, api_port, "/readyz")
                    # While the cache is being filled, a list with a selector is refused.
                    wait_for(api, api_port, f"{COLLECTION}?resourceVersion=0&fieldSelector=metadata.name=none")
                with measured("list of all objects in pages of 500", server):
                    list_all(api_port, args.objects)
                if cache == "true":
                    with measured("two idle minutes", server):
                        time.sleep(120)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--objects", type=int, default=200_000, help="the number of ConfigMaps")
    parser.add_argument("--object-bytes", type=int, default=4096, help="the size of the data in each")
    parser.add_argument("kube_apiserver", type=os.path.abspath, help="the program kube-apiserver")
    parser.add_argument("server", type=os.path.abspath, help="the program kontiki or etcd")
    parser.add_argument("server_flags", nargs=argparse.REMAINDER, help="further flags for the server")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=".") as directory, contextlib.chdir(directory):
        measure(args)


if __name__ == "__main__":
    main()
