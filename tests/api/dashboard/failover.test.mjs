// Tests of the choice of a node, with a simulated clock and simulated streams.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { refusal } from '../../../txvbcast/api/dashboard/static/api.js';
import { Failover } from '../../../txvbcast/api/dashboard/static/failover.js';

const STEP_MS = 200;

/** Nodes whose `state` is `up`, `frozen`, `killed` or an error, and the dashboard that node 1 has served. */
class Cluster {
  nowMs = 0;
  streams = [];
  rejected = [];
  accepts = () => true;

  constructor(size = 3) {
    this.ids = Array.from({ length: size }, (_, at) => at + 1);
    this.state = Object.fromEntries(this.ids.map((id) => [id, 'up']));
    this.master = Object.fromEntries(this.ids.map((id) => [id, 1]));
    const on = { event: () => {}, rejected: (node) => this.rejected.push(node.node_id) };
    this.page = new Failover((...given) => this.#open(...given), on, () => 0, () => this.nowMs);
  }

  set(ids, state, masterOfOthers) {
    for (const id of this.ids) {
      if (ids.includes(id)) this.state[id] = state;
      else if (masterOfOthers !== undefined) this.master[id] = masterOfOthers;
    }
  }

  #open(node, pass, signal, onEvent) {
    const { promise, reject } = Promise.withResolvers();
    this.streams.push({ id: node.node_id || 1, pass, signal, onEvent, reject, isNew: true });
    return promise;
  }

  #serve(stream) {
    const { id, pass, onEvent, reject, isNew } = stream;
    const state = this.state[id];
    if (state === 'frozen') return;
    if (state !== 'up') return reject(state === 'killed' ? new TypeError('failed to fetch') : state);
    if (isNew && !this.accepts(pass)) return reject(refusal('invalid token', 403));
    const others = this.ids.filter((each) => each !== id).map((node_id) => ({ node_id, address: `n${node_id}`, pass: `from ${id}` }));
    if (isNew) onEvent('here', { others, pass: pass && `from ${id}` });
    if (isNew || this.nowMs % 1000 === 0) onEvent(isNew ? 'whole' : 'more', { node_id: id, master: this.master[id] });
    stream.isNew = false;
  }

  get open() {
    return this.streams.filter(({ signal }) => !signal.aborted);
  }

  /** Let time pass, and return all that the page has shown: the IDs of its sources, and `old` for stale data. */
  async run(seconds) {
    const shown = new Set();
    for (let step = 0; step < (1000 * seconds) / STEP_MS; step += 1) {
      this.nowMs += STEP_MS;
      this.page.poll();
      this.open.forEach((stream) => this.#serve(stream));
      await new Promise(setImmediate);
      shown.add(this.page.isLive ? this.page.node.node_id : 'old');
    }
    return [...shown];
  }
}

async function started(size) {
  const cluster = new Cluster(size);
  assert.deepEqual(await cluster.run(2), [1]);
  return cluster;
}

for (const state of ['frozen', 'killed']) {
  for (const survivor of [1, 2, 3]) {
    test(`the page finds node ${survivor} and stays there while the others are ${state}`, async () => {
      const cluster = await started();
      cluster.set(cluster.ids.filter((id) => id !== survivor), state, null);
      await cluster.run(4);
      assert.deepEqual(await cluster.run(60), [survivor]);
      assert.equal(cluster.streams.filter(({ id }) => id === survivor).length, 1);
    });
  }
}

test('the page reconnects to the only survivor after its stream has ended', async () => {
  const cluster = await started();
  cluster.set([1, 2], 'frozen', null);
  await cluster.run(10);
  cluster.accepts = (pass) => pass === 'from 3'; // the token from node 1 has expired
  cluster.set([3], 'killed');
  await cluster.run(5);
  cluster.set([3], 'up');
  await cluster.run(6);
  assert.deepEqual(await cluster.run(20), [3]);
});

test('the page leaves a minority for a node with a master, without a gap', async () => {
  const cluster = await started(5);
  cluster.master = { 1: null, 2: null, 3: 4, 4: 4, 5: 4 };
  assert.deepEqual(await cluster.run(30), [1, 3]);
  assert.equal(cluster.open.length, 1);
});

test('the page stays on a master that has stepped down, although a follower has not noticed that yet', async () => {
  const cluster = await started(5);
  cluster.set([3, 4, 5], 'frozen');
  cluster.master[1] = null;
  assert.deepEqual(await cluster.run(30), [1]);
});

test('the page leaves a minority whose own tokens the majority cannot verify', async () => {
  const cluster = await started(5);
  cluster.set([1], 'frozen');
  await cluster.run(5);
  cluster.accepts = (pass) => pass === 'from 1';
  cluster.master = { 2: null, 3: 4, 4: 4, 5: 4 };
  assert.deepEqual(await cluster.run(30), [2, 3]);
});

test('the page stays on its node while no node has a master', async () => {
  const cluster = await started();
  cluster.set([], 'up', null);
  assert.deepEqual(await cluster.run(30), [1]);
  assert.ok(cluster.streams.length < 15);
});

test('the last of many nodes gets its turn although all others are frozen', async () => {
  const cluster = await started(15);
  cluster.set(cluster.ids.slice(0, -1), 'frozen', null);
  assert.equal((await cluster.run(20)).at(-1), 15);
});

test('going home waits for that node, and reports its silence', async () => {
  const cluster = await started();
  cluster.set([1], 'frozen', 2);
  await cluster.run(5);
  const failed = cluster.page.goHome();
  assert.deepEqual(await cluster.run(10), [2]);
  assert.ok((await failed) && !(await failed).isRefusal);
  cluster.set([1], 'up');
  const succeeded = cluster.page.goHome();
  assert.deepEqual([await cluster.run(5), await succeeded], [[1], null]);
});

for (const state of ['frozen', 'killed']) {
  test(`the session ends if the only node that responds says so, while the others are ${state}`, async () => {
    const cluster = await started();
    cluster.set([1, 2], state, null);
    await cluster.run(10);
    cluster.set([3], refusal('the session has ended', 401));
    await cluster.run(10);
    assert.equal(cluster.rejected[0], 3);
  });
}

test('the session survives a rejection by one node if another accepts it', async () => {
  const cluster = await started();
  cluster.set([1], 'killed');
  cluster.set([2], refusal('the session has ended', 401));
  assert.equal((await cluster.run(10)).at(-1), 3);
  assert.deepEqual(cluster.rejected, []);
});

test('other refusals are kept for display, and do not end the session', async () => {
  const cluster = await started();
  cluster.set([1], 'frozen');
  cluster.set([2], refusal('too many viewers', 429));
  cluster.set([3], refusal('invalid token', 403));
  await cluster.run(20);
  assert.deepEqual(cluster.page.nodes.map(({ problem }) => problem.status), [undefined, 429, 403]);
  assert.deepEqual(cluster.rejected, []);
});
