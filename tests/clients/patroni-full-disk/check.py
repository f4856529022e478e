"""Checks that Patroni keeps PostgreSQL's primary when the disk of its etcd member fills up.

Usage: check.py SUBJECT DIRECTORY. Run it through run.sh, which provides the namespaces that it needs.

Patroni knows three members and uses one of them. Before version 4.0.6, it goes to another only if a connection fails or
times out. If its member kept answering with errors, Patroni could not renew its lease, and would demote the primary.
"""

import base64
import http.client
import json
import re
import subprocess
import sys
import time
from pathlib import Path

SUBJECT, SCRATCH = sys.argv[1], Path(sys.argv[2])
CLIENT_PORTS = [2379, 2479, 2579]
# These two are Patroni's defaults, in seconds.
TTL, RETRY_TIMEOUT = 30, 10
LOOP_WAIT = 2
# The number of Patroni's cycles that outlast a lease which is not renewed.
CYCLES = TTL // LOOP_WAIT + 3
# This much exceeds what a new member has preallocated and what it buffers.
WRITTEN_MB_MAX = 200
# This timeout only detects hangs.
WAIT_TIMEOUT_SECONDS = 180


def require(condition, failure):
    if not condition:
        for log in sorted(SCRATCH.glob("*.log")):
            print(f"The end of {log.name}:", *log.read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
        sys.exit(f"FAILED: {failure}")


def wait_for(condition, failure):
    deadline = time.monotonic() + WAIT_TIMEOUT_SECONDS
    while not condition():
        require(time.monotonic() < deadline, failure)
        time.sleep(0.2)


def mount(directory):
    directory.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1g", "none", directory], check=True)


def spawn(name, *command):
    with open(SCRATCH / f"{name}.log", "w") as log:
        subprocess.Popen(command, stdout=log, stderr=log)


def call(port, method, **fields):
    """Returns the answer of the member's JSON gateway, or None if the call fails."""
    body = json.dumps({name: base64.b64encode(value).decode() for name, value in fields.items()})
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=RETRY_TIMEOUT)
    try:
        connection.request("POST", f"/v3/{method}", body)
        response = connection.getresponse()
        return json.load(response) if response.status == 200 else None
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()


def serves(port):
    return call(port, "kv/put", key=b"small") is not None


def start_members():
    cluster = ",".join(f"m{port}=http://127.0.0.1:{port + 1}" for port in CLIENT_PORTS)
    for port in CLIENT_PORTS:
        name, client, peer = f"m{port}", f"http://127.0.0.1:{port}", f"http://127.0.0.1:{port + 1}"
        mount(SCRATCH / name)
        spawn(name, SUBJECT, f"--name={name}", f"--data-dir={SCRATCH / name}/data", f"--initial-cluster={cluster}",
              f"--listen-client-urls={client}", f"--advertise-client-urls={client}",
              f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}")
    wait_for(lambda: all(map(serves, CLIENT_PORTS)), "the members do not serve")


def start_patroni():
    config = SCRATCH / "patroni.yml"
    config.write_text(json.dumps({
        "scope": "test", "name": "primary",
        "etcd3": {"hosts": [f"127.0.0.1:{port}" for port in CLIENT_PORTS]},
        "restapi": {"listen": "127.0.0.1:8008", "connect_address": "127.0.0.1:8008"},
        "watchdog": {"mode": "off"},
        "bootstrap": {"dcs": {"ttl": TTL, "loop_wait": LOOP_WAIT, "retry_timeout": RETRY_TIMEOUT}},
        "postgresql": {
            "listen": "127.0.0.1:5432", "connect_address": "127.0.0.1:5432",
            "data_dir": f"{SCRATCH}/postgresql", "pgpass": f"{SCRATCH}/pgpass",
            "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
            "parameters": {"unix_socket_directories": "", "dynamic_shared_memory_type": "sysv"}}}))
    # PostgreSQL refuses to run as root.
    spawn("patroni", "unshare", "--map-user=65534", "--map-group=65534", sys.executable, "-m", "patroni", config)
    wait_for(cycles_as_primary, "Patroni has not started a primary")


def search_patroni_log(pattern):
    return re.findall(pattern, (SCRATCH / "patroni.log").read_text())


def cycles_as_primary():
    demotions = search_patroni_log(r"(?i).*demot.*")
    require(not demotions, f"Patroni has demoted the primary: {demotions}")
    return len(search_patroni_log("the leader with the lock"))


def port_in_use():
    return int(search_patroni_log(r"Selected new etcd server http://127.0.0.1:(\d+)")[-1])


def run_with_full_disk(faulty, healthy):
    """Fills the disk of a member, and returns once that member has not served for CYCLES cycles of Patroni."""
    # The member frees some of its own space, and may serve again if it is the first to take it.
    spawn("filler", "sh", "-c", 'while :; do cat /dev/zero >>"$0"; sleep 0.1; done', SCRATCH / f"m{faulty}/filler")
    for _ in range(WRITTEN_MB_MAX):
        call(healthy, "kv/put", key=b"large", value=bytes(1_000_000))
        last_cycle = cycles_as_primary() + CYCLES
        wait_for(lambda: serves(faulty) or cycles_as_primary() >= last_cycle, "Patroni no longer confirms the primary")
        if cycles_as_primary() >= last_cycle:
            return
    require(False, "the member with the full disk still serves")


def leader_key(port):
    return (call(port, "kv/range", key=b"/service/test/leader") or {}).get("kvs")


def main():
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    mount(SCRATCH)
    start_members()
    start_patroni()
    faulty = port_in_use()
    healthy = next(port for port in CLIENT_PORTS if port != faulty)
    key_before = leader_key(healthy)

    run_with_full_disk(faulty, healthy)
    require(port_in_use() != faulty, "Patroni has stayed with the member")
    require(key_before and leader_key(healthy) == key_before, "the leader key has changed")
    print("patroni-full-disk: ok")


main()
