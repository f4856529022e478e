"""Tests one server with Patroni's etcd client, which uses the JSON gateway. Usage: client.py HOST:PORT

Patroni stores the leader of a PostgreSQL cluster in etcd. Here, two nodes elect a leader, lose it and elect
another.

The server must be empty. The program prints "ok" on success. Otherwise it prints the failure and exits with
status 1. Run it through tests/clients/run.sh, which restarts the server when the program requests that.
"""

import os
import sys
import time

from patroni.dcs import get_dcs

# The minimum TTL that Patroni accepts, in seconds.
TTL = 20
LOOP_WAIT = 2
WAIT_TIMEOUT_SECONDS = 2 * TTL


def equal(what, got, want):
    if got != want:
        print(f"FAILED: {what}: got {got}, want {want}", flush=True)
        # Exit immediately, because Patroni's threads would keep the process alive.
        os._exit(1)


def restart_server():
    print("restart", flush=True)
    sys.stdin.readline()


def node(endpoint, name):
    etcd = {"host": endpoint}
    if "CLIENT_CA" in os.environ:
        etcd.update(protocol="https", cacert=os.environ["CLIENT_CA"], cert=os.environ["CLIENT_CERT"],
                    key=os.environ["CLIENT_KEY"], username="tester", password="password")
    return get_dcs({
        "etcd3": etcd, "namespace": "/service/", "scope": "test", "name": name, "ttl": TTL,
        "loop_wait": LOOP_WAIT, "retry_timeout": 10})


def leader_of(dcs):
    leader = dcs.get_cluster().leader
    return leader and leader.name


def wait_for(what, condition):
    deadline = time.monotonic() + WAIT_TIMEOUT_SECONDS
    while not condition():
        equal(what, time.monotonic() < deadline, True)
        time.sleep(0.05)


def main():
    if len(sys.argv) != 2:
        sys.exit("usage: client.py HOST:PORT")
    first, second = node(sys.argv[1], "first"), node(sys.argv[1], "second")
    equal("only one node initializes", (bool(first.initialize(True, "1")), bool(second.initialize(True, "2"))), (True, False))
    for dcs in (first, second):
        equal("member registration", dcs.touch_member({"state": "running", "role": "replica"}), True)
    equal("only one node becomes leader", (bool(first.attempt_to_acquire_leader()), bool(second.attempt_to_acquire_leader())), (True, False))
    wait_for("the second node sees the leader", lambda: leader_of(second) == "first")
    equal("members", sorted(member.name for member in second.get_cluster().members), ["first", "second"])

    config = '{"ttl":20}'
    equal("writing the configuration", first.set_config_value(config), True)
    wait_for("the second node sees the configuration", lambda: second.get_cluster().config is not None)
    version = second.get_cluster().config.modify_version
    equal("update with the current version", second.set_config_value('{"ttl":21}', version), True)
    equal("update with a stale version", first.set_config_value('{"ttl":22}', version), False)

    restart_server()
    wait_for("the leader renews after the restart", lambda: first.update_leader(first.get_cluster(), 100))
    wait_for("the leader is unchanged after the restart", lambda: leader_of(second) == "first")

    # The second node must learn of the change from its watch, well before any timeout expires.
    start = time.monotonic()
    equal("the leader steps down", bool(first.delete_leader(first.get_cluster().leader)), True)
    wait_for("the second node sees that there is no leader", lambda: leader_of(second) is None)
    equal("the change is seen within 5 s", time.monotonic() - start < 5, True)
    equal("the second node becomes leader", bool(second.attempt_to_acquire_leader()), True)
    wait_for("the first node sees the new leader", lambda: leader_of(first) == "second")

    # The new leader never renews its lease, so the leader key expires.
    start = time.monotonic()
    wait_for("the leader key expires", lambda: leader_of(first) is None)
    equal("the leader key did not expire early", time.monotonic() - start > TTL / 2, True)
    equal("the first node becomes leader again", bool(first.attempt_to_acquire_leader()), True)
    print("ok", flush=True)
    os._exit(0)


main()
