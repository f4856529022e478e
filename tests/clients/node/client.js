// Tests one server with the etcd3 client for Node.js. Usage: client.js HOST:PORT
//
// The server must be empty. The program prints "ok" on success. Otherwise it prints the failure and exits
// with status 1. Run it through tests/clients/run.sh, which restarts the server when the program requests
// that.
'use strict';

const assert = require('node:assert');
const { readFileSync } = require('node:fs');
const readline = require('node:readline');
const { setTimeout: sleep } = require('node:timers/promises');
const { Etcd3, EtcdLeaseInvalidError } = require('etcd3');

const CALL_TIMEOUT_MS = 10_000;
const WRITES = 100;
// The minimum lease TTL in seconds that etcd grants with its default election timeout.
const TTL = 2;

const stdinLines = readline.createInterface({ input: process.stdin })[Symbol.asyncIterator]();

// Requests a server restart from run.sh and waits until the server responds again.
async function restartServer(client) {
  console.log('restart');
  await stdinLines.next();
  const end = Date.now() + CALL_TIMEOUT_MS;
  for (;;) {
    try {
      return await client.get('any').string();
    } catch (error) {
      if (Date.now() > end) throw error;
      await sleep(50);
    }
  }
}

async function put(client, key, value) {
  return BigInt((await client.put(key).value(value)).header.revision);
}

// Watches a prefix from a given revision. `take` returns the next events as text.
class Watch {
  events = [];
  disconnects = 0;

  static async open(client, prefix, revision) {
    const watch = new Watch();
    watch.watcher = client.watch().prefix(prefix).startRevision(revision.toString()).watcher();
    watch.watcher.on('put', kv => watch.record('put', kv));
    watch.watcher.on('delete', kv => watch.record('delete', kv));
    watch.watcher.on('disconnected', () => (watch.disconnects += 1));
    await new Promise((resolve, reject) => watch.watcher.once('connected', resolve).once('error', reject));
    return watch;
  }

  record(type, kv) {
    this.events.push(`${type} ${kv.key}=${kv.value} at ${kv.mod_revision}`);
  }

  async take(count) {
    for (const end = Date.now() + 2 * CALL_TIMEOUT_MS; this.events.length < count; await sleep(20)) {
      assert(Date.now() < end, `timed out waiting for ${count} events; got ${this.events}`);
    }
    return this.events.splice(0, count);
  }
}

async function putAndGet(client) {
  const first = await put(client, 'pg/a', '1');
  assert.strictEqual(await put(client, 'pg/a', '2'), first + 1n, 'revision step');
  const bytes = Buffer.from([...Array(256).keys()]);
  await put(client, 'pg/b', bytes);
  assert.deepStrictEqual(await client.getAll().prefix('pg/').buffers(), { 'pg/a': Buffer.from('2'), 'pg/b': bytes });
  assert.strictEqual(await client.get('pg/a').revision(first.toString()).string(), '1', 'read at an earlier revision');
  assert.strictEqual(await client.get('pg/none').string(), null, 'missing');
  await assert.rejects(async () => client.get('pg/a').revision((first + 100n).toString()).string(), /future revision/);
  const create = value => client.if('pg/c', 'Create', '==', 0).then(client.put('pg/c').value(value)).commit();
  assert.strictEqual((await create('1')).succeeded, true, 'created');
  assert.strictEqual((await create('2')).succeeded, false, 'created twice');
}

async function watchOverRestart(client) {
  const first = (await put(client, 'other', 'v')) + 1n;
  const watch = await Watch.open(client, 'w/', first);
  const want = [];
  const write = async value => {
    for (let n = 0; n < WRITES; n += 1) {
      await put(client, `w/${n}`, value);
      want.push(`put w/${n}=${value} at ${first + BigInt(want.length)}`);
    }
  };
  await write('before');
  // The restart discards any events that the client has not received yet, so the watch must resume.
  await restartServer(client);
  await write('after');
  await client.delete().key('w/0');
  want.push(`delete w/0= at ${first + BigInt(want.length)}`);
  assert.deepStrictEqual(await watch.take(want.length), want, 'events');
  assert(watch.disconnects > 0, 'the restart did not disconnect the watch');
  await watch.watcher.cancel();
  assert.deepStrictEqual(watch.events, [], 'unexpected extra events');
}

async function lease(client) {
  const first = (await put(client, 'other', 'v')) + 1n;
  const watch = await Watch.open(client, 'l/', first);
  // The client renews the lease automatically, every third of the TTL.
  const lease = client.lease(TTL);
  let renewals = 0;
  lease.on('keepaliveSucceeded', response => {
    assert.strictEqual(response.TTL, `${TTL}`, 'TTL of a renewal');
    renewals += 1;
  });
  await lease.put('l/a').value('v');
  await lease.put('l/b').value('v');
  await sleep(2 * TTL * 1000);
  const ID = await lease.grant();
  const kept = await client.leaseClient.leaseTimeToLive({ ID, keys: true });
  assert.deepStrictEqual(kept.keys.map(String).sort(), ['l/a', 'l/b'], 'keys of a lease that is kept alive');
  assert(renewals > 3, `only ${renewals} renewals`);
  assert.deepStrictEqual(await watch.take(2), [`put l/a=v at ${first}`, `put l/b=v at ${first + 1n}`]);
  lease.release();
  const released = Date.now();
  const expiry = [`delete l/a= at ${first + 2n}`, `delete l/b= at ${first + 2n}`];
  assert.deepStrictEqual(await watch.take(2), expiry, 'expiry');
  assert(Date.now() - released > (TTL * 1000) / 2, 'the lease expired early');
  assert.strictEqual((await client.leaseClient.leaseTimeToLive({ ID })).TTL, '-1', 'TTL of an expired lease');
  await assert.rejects(() => lease.keepaliveOnce(), EtcdLeaseInvalidError);
}

async function leaseOverRestart(client) {
  const lease = client.lease(1000, { autoKeepAlive: false });
  await lease.put('lr').value('v');
  const ID = await lease.grant();
  await restartServer(client);
  const after = await client.leaseClient.leaseTimeToLive({ ID, keys: true });
  assert.strictEqual(after.grantedTTL, '1000', 'granted');
  assert(after.TTL > 900 && after.TTL <= 1000, `unexpected remaining TTL ${after.TTL}`);
  assert.deepStrictEqual(after.keys.map(String), ['lr'], 'keys');
  await lease.revoke();
  assert.strictEqual(await client.get('lr').string(), null, 'after the revocation');
}

async function main() {
  assert(process.argv.length === 3, 'usage: client.js HOST:PORT');
  const { CLIENT_CA, CLIENT_CERT, CLIENT_KEY } = process.env;
  const credentials = CLIENT_CA && {
    rootCertificate: readFileSync(CLIENT_CA),
    certChain: readFileSync(CLIENT_CERT),
    privateKey: readFileSync(CLIENT_KEY),
  };
  const client = new Etcd3({ hosts: `${credentials ? 'https' : 'http'}://${process.argv[2]}`, credentials });
  for (const check of [putAndGet, watchOverRestart, lease, leaseOverRestart]) {
    await check(client);
  }
  console.log('ok');
  process.exit(0);
}

main().catch(error => {
  console.log(`FAILED: ${error.message.replaceAll('\n', ' ')}`);
  console.error(error);
  process.exit(1);
});
