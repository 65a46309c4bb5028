// The dashboard's entry point.

import { Actions, notify } from './actions.js';
import { find, make, setText, show } from './elements.js';
import { Feed } from './feed.js';
import { KeyBrowser } from './keys.js';
import { loggedOut, logIn, repeat } from './session.js';
import { count as countDown, announcements, renderSummary, staleness, title } from './summary.js';
import { Model } from './model.js';
import { renderTables } from './tables.js';
import { Timeline } from './timeline.js';
import { count, duration, state } from './format.js';

const MANY = 12; // with more members than this, the lanes are compact
const REDRAW_MS = 500; // at least this often, for the countdowns
const reducedMotion = matchMedia('(prefers-reduced-motion: reduce)');

await logIn();

const model = new Model();
const feed = new Feed(
  {
    here: (here) => actions.allow(here),
    whole: (update, ahead) => onUpdate(update, () => model.replace(update, ahead)),
    more: (update) => onUpdate(update, () => model.add(update)),
  },
  (id) => (id === model.view?.master ? 0 : model.member(id)?.state === 'normal' ? 1 : 2),
);
const actions = new Actions(model, feed);
const timeline = new Timeline(find('time'), find('scene'), find('span'), model);
let shown = null;

function onUpdate(update, apply) {
  const before = shown;
  apply();
  members();
  shown = { ...model.view, isElecting: model.isElecting };
  renderSummary(model, actions);
  actions.onUpdate();
  source();
  countDown(feed.now());
  renderTables(model);
  measures();
  const message = announcements(before, model);
  if (message) setText(find('announcements'), message);
}

function members() {
  const { view } = model;
  const addresses = new Map(feed.others.map((other) => [other.node_id, other.address]));
  const lines = view.members.map(({ node_id, name, state, role, vms }) => ({
    node_id, name, state, role, vms, isMaster: node_id === view.master, address: addresses.get(node_id),
  }));
  show(find('members'), lines, () => lines.map(member));
  find('scene').classList.toggle('many', lines.length > MANY);
  if (timeline.rows.length !== lines.length + 3) timeline.measure();
}

function member(line) {
  const name = make(line.address ? 'a' : 'span', 'name', line.name);
  if (line.address) name.href = `${location.protocol}//${line.address}/`;
  name.dataset.focus = line.node_id;
  name.title = line.vms.length ? `${line.name}: ${line.vms.join(', ')}` : line.name;
  const role = line.role === 'member' ? '' : `, ${line.role}`;
  const item = make('li', '', name, make('span', 'state', line.isMaster ? 'master' : state(line.state) + role));
  item.dataset.row = line.node_id;
  return item;
}

function measures() {
  const rate = model.rate();
  setText(find('rate').querySelector('b'), rate === null ? '–' : count(rate));
  const latency = model.latency();
  const text = latency
    ? [make('b', '', duration(latency.mean)), make('span', '', `up to ${duration(latency.slowest)}`)]
    : [make('span', '', 'no recent commits')];
  text.push(make('span', 'name', `at ${model.view.name}`));
  show(find('latency').querySelector('p'), text.map((each) => each.textContent), () => text);
}

/** Show which node the updates come from, and warn if the data is stale. */
function source() {
  const { view } = model;
  document.body.classList.toggle('is-old', feed.isOld);
  const old = find('old');
  old.hidden = !feed.isSilent;
  if (!old.hidden) setText(old, staleness(model, feed.silence, feed.refusals));
  if (!view) return;
  setText(find('seen-by'), feed.isOld ? `data from ${view.name} is ${duration(feed.silence)} old` : `live from ${view.name}`);
  document.title = `${feed.isSilent ? 'No current data' : title(model)} · ${view.cluster}`;
  const back = find('back');
  back.hidden = view.node_id === feed.home;
  setText(back, `back to ${model.name(feed.home)}`);
}

/** Draw the timeline, and redraw it whenever the time axis has advanced by a pixel. */
function run() {
  if (loggedOut.aborted) return;
  if (model.view) {
    const now = feed.now();
    timeline.draw(now, !feed.isOld);
    countDown(now);
  }
  setTimeout(() => requestAnimationFrame(run), reducedMotion.matches ? 1000 : Math.min(timeline.pixelMs, REDRAW_MS));
}

find('back').addEventListener('click', async () => {
  const name = model.name(feed.home);
  find('headline').focus();
  notify(`Connecting to ${name}…`);
  const problem = await feed.goHome();
  notify(problem ? (problem.isRefusal ? `${name} refuses: ${problem.message}.` : `${name} is not responding.`) : '');
});
repeat(source, 200);
feed.start();
new KeyBrowser();
run();
