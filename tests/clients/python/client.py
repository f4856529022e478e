"""Tests one server with grpcio and stubs generated from net/proto. Usage: client.py HOST:PORT

The server must be empty. The program prints "ok" on success. Otherwise it prints the failure and exits with
status 1. Run it through tests/clients/run.sh, which restarts the server when the program requests that.
"""

import os
import queue
import sys
import threading
import time
from pathlib import Path

import grpc
import kv_pb2
import rpc_pb2
import rpc_pb2_grpc

TIMEOUT_SECONDS = 10
WRITES = 100
# The minimum lease TTL in seconds that etcd grants with its default election timeout.
TTL = 2
DELETE = kv_pb2.Event.DELETE


def equal(what, got, want):
    if got != want:
        print(f"FAILED: {what}: got {got}, want {want}", flush=True)
        # Unlike sys.exit, this ends the process when called from any thread.
        os._exit(1)


def restart_server():
    print("restart", flush=True)
    sys.stdin.readline()


class Requests:
    """The request side of a bidirectional stream. Any thread may call `send`; `close` half-closes the stream."""

    def __init__(self):
        self.pending = queue.Queue()

    def send(self, request):
        self.pending.put(request)

    def close(self):
        self.pending.put(None)

    def __iter__(self):
        return iter(self.pending.get, None)


class Watcher(threading.Thread):
    """Watches a prefix from a given revision, and resumes after the last event when the stream disconnects."""

    def __init__(self, stub, prefix, revision):
        super().__init__(daemon=True)
        self.stub, self.prefix, self.next_revision = stub, prefix, revision
        self.created = threading.Event()
        self.events = queue.Queue()
        self.disconnects = 0
        self.start()
        equal("watch created", self.created.wait(TIMEOUT_SECONDS), True)

    def run(self):
        while True:
            try:
                self.follow()
            except grpc.RpcError as error:
                equal("status of a disconnected watch", error.code(), grpc.StatusCode.UNAVAILABLE)
                self.disconnects += 1
                time.sleep(0.1)

    def follow(self):
        requests = Requests()
        requests.send(rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(
            key=self.prefix, range_end=prefix_end(self.prefix), start_revision=self.next_revision)))
        for response in self.stub.Watch(iter(requests)):
            if response.created:
                self.created.set()
            for event in response.events:
                self.events.put(event)
                self.next_revision = event.kv.mod_revision + 1

    def take(self, count):
        return [self.events.get(timeout=2 * TIMEOUT_SECONDS) for _ in range(count)]


def prefix_end(prefix):
    return prefix[:-1] + bytes([prefix[-1] + 1])


class Client:
    def __init__(self, endpoint):
        options = [("grpc.max_reconnect_backoff_ms", 200)]
        if "CLIENT_CA" in os.environ:
            files = (Path(os.environ[name]).read_bytes() for name in ("CLIENT_CA", "CLIENT_KEY", "CLIENT_CERT"))
            channel = grpc.secure_channel(endpoint, grpc.ssl_channel_credentials(*files), options=options)
        else:
            channel = grpc.insecure_channel(endpoint, options=options)
        self.kv = rpc_pb2_grpc.KVStub(channel)
        self.lease = rpc_pb2_grpc.LeaseStub(channel)
        self.watch = rpc_pb2_grpc.WatchStub(channel)

    def put(self, key, value, lease=0):
        return self.kv.Put(rpc_pb2.PutRequest(key=key, value=value, lease=lease), timeout=TIMEOUT_SECONDS).header.revision

    def get(self, key, **options):
        return self.kv.Range(rpc_pb2.RangeRequest(key=key, **options), timeout=TIMEOUT_SECONDS, wait_for_ready=True)

    def grant(self, ttl):
        return self.lease.LeaseGrant(rpc_pb2.LeaseGrantRequest(TTL=ttl), timeout=TIMEOUT_SECONDS).ID

    def time_to_live(self, lease):
        return self.lease.LeaseTimeToLive(
            rpc_pb2.LeaseTimeToLiveRequest(ID=lease, keys=True), timeout=TIMEOUT_SECONDS, wait_for_ready=True)


def put_and_get(client):
    first = client.put(b"pg/a", b"1")
    equal("revision step", client.put(b"pg/a", b"2"), first + 1)
    client.put(b"pg/b", bytes(range(256)))
    response = client.get(b"pg/", range_end=prefix_end(b"pg/"))
    equal("pairs", [(kv.key, kv.value, kv.version) for kv in response.kvs],
          [(b"pg/a", b"2", 2), (b"pg/b", bytes(range(256)), 1)])
    equal("read at an earlier revision", client.get(b"pg/a", revision=first).kvs[0].value, b"1")
    equal("missing", client.get(b"pg/none").count, 0)
    try:
        client.get(b"pg/a", revision=first + 100)
        equal("read at a future revision", "a response", "an error")
    except grpc.RpcError as error:
        equal("code", error.code(), grpc.StatusCode.OUT_OF_RANGE)
        equal("text", error.details(), "etcdserver: mvcc: required revision is a future revision")


def watch_over_a_restart(client):
    first = client.put(b"other", b"v") + 1
    watcher = Watcher(client.watch, b"w/", first)
    for n in range(WRITES):
        client.put(b"w/%d" % n, b"before")
    # The restart discards any events that the watcher has not received yet, so the watch must resume.
    restart_server()
    client.get(b"other")
    for n in range(WRITES):
        client.put(b"w/%d" % n, b"after")
    client.kv.DeleteRange(rpc_pb2.DeleteRangeRequest(key=b"w/0"), timeout=TIMEOUT_SECONDS)
    written = [(b"w/%d" % n, value) for value in (b"before", b"after") for n in range(WRITES)] + [(b"w/0", b"")]
    seen = watcher.take(len(written))
    equal("events", [(event.kv.key, event.kv.value) for event in seen], written)
    equal("revisions", [event.kv.mod_revision for event in seen], list(range(first, first + len(written))))
    equal("type of the last event", seen[-1].type, DELETE)
    equal("unexpected extra events", watcher.events.qsize(), 0)
    equal("the watch was disconnected", watcher.disconnects > 0, True)


def lease(client):
    lease = client.grant(TTL)
    watcher = Watcher(client.watch, b"l/", client.put(b"other", b"v") + 1)
    client.put(b"l/a", b"v", lease)
    client.put(b"l/b", b"v", lease)
    requests = Requests()
    responses = client.lease.LeaseKeepAlive(iter(requests))
    kept_until = time.monotonic() + 2 * TTL
    while time.monotonic() < kept_until:
        requests.send(rpc_pb2.LeaseKeepAliveRequest(ID=lease))
        equal("TTL of a renewal", next(responses).TTL, TTL)
        time.sleep(TTL / 4)
    renewed = time.monotonic()
    equal("keys of a lease that is kept alive", sorted(client.time_to_live(lease).keys), [b"l/a", b"l/b"])
    equal("puts", [event.kv.key for event in watcher.take(2)], [b"l/a", b"l/b"])
    expired = watcher.take(2)
    equal("expiry", [(event.type, event.kv.key) for event in expired], [(DELETE, b"l/a"), (DELETE, b"l/b")])
    equal("revision shared by both deletions", expired[0].kv.mod_revision, expired[1].kv.mod_revision)
    # The last renewal was a quarter of the TTL before `renewed`. etcd checks for expired leases twice a
    # second.
    equal("the lease did not expire early", time.monotonic() - renewed > TTL / 2, True)
    equal("TTL of an expired lease", client.time_to_live(lease).TTL, -1)
    requests.send(rpc_pb2.LeaseKeepAliveRequest(ID=lease))
    equal("TTL of a renewal after expiry", next(responses).TTL, 0)
    requests.close()
    equal("responses after the half-close", list(responses), [])


def lease_over_a_restart(client):
    lease = client.grant(1000)
    client.put(b"lr", b"v", lease)
    restart_server()
    after = client.time_to_live(lease)
    equal("granted", after.grantedTTL, 1000)
    equal("remaining TTL is in range", 900 < after.TTL <= 1000, True)
    equal("keys", list(after.keys), [b"lr"])
    client.lease.LeaseRevoke(rpc_pb2.LeaseRevokeRequest(ID=lease), timeout=TIMEOUT_SECONDS)
    equal("after the revocation", client.get(b"lr").count, 0)


def main():
    if len(sys.argv) != 2:
        sys.exit("usage: client.py HOST:PORT")
    client = Client(sys.argv[1])
    for check in (put_and_get, watch_over_a_restart, lease, lease_over_a_restart):
        check(client)
    print("ok")


main()
