// Tests of what the dashboard says about a missing master and about stale data.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { Model } from '../../../txvbcast/api/dashboard/static/model.js';
import { staleness, title } from '../../../txvbcast/api/dashboard/static/summary.js';

/** Return an update from node 3. */
function update(master, unreachable = [], more = {}) {
  const members = [1, 2, 3].map((node_id) => ({ node_id, name: `n${node_id}`, state: unreachable.includes(node_id) ? 'unlinked' : 'normal' }));
  const quorum = { needed: 2, reachable_voters: 3 - unreachable.length };
  return { node_id: 3, name: 'n3', now_ms: 9000, master, members, unreachable, ...quorum, samples: [], periods: [], ...more };
}

function after(first, ...updates) {
  const model = new Model();
  model.replace(first, 0);
  updates.forEach((each) => model.add(each));
  return model;
}

test('a handover raises no alarm', () => {
  assert.equal(title(after(update(1), update(null))), 'The master is changing');
});

test('a silent master is missing at once, although a quorum may be left', () => {
  assert.equal(title(after(update(1), update(null, [1]))), 'No master, 1 unavailable');
});

test('a master that has lost its quorum is missing at once', () => {
  assert.equal(title(after(update(3), update(null, [1, 2]))), 'No master, 2 unavailable');
});

test('the alarm lasts until there is a master', () => {
  assert.equal(title(after(update(1), update(null, [1]), update(null))), 'No master');
  assert.equal(title(after(update(1), update(null, [1]), update(2), update(null))), 'The master is changing');
});

test('a node that has no master when the page connects shows no handover', () => {
  const model = after(update(1));
  model.replace(update(null), 0);
  assert.equal(title(model), 'No master');
});

test('a refusal is not described as silence', () => {
  const refused = (node_id) => [{ node_id, problem: new Error('too many viewers') }];
  const rest = 'This data is 3.0 s old. Trying another node…';
  assert.equal(staleness(after(update(1)), 3000, refused(3)), `n3 refuses: too many viewers. ${rest}`);
  assert.equal(staleness(after(update(1)), 3000, refused(2)), `n3 is not responding. n2 refuses: too many viewers. ${rest}`);
  assert.equal(staleness(new Model(), 3000, refused(0)), 'The node refuses: too many viewers. Trying again…');
});
