// Puts the page together.

import { Actions } from './actions.js';
import { find, make, say, show } from './elements.js';
import { Feed } from './feed.js';
import { count as countDown, news, tellNow } from './now.js';
import { Picture } from './picture.js';
import { tellTables } from './tables.js';
import { Timeline } from './timeline.js';
import { count, length, state } from './words.js';

const MANY = 12; // nodes: their lanes are lower then
const isStill = matchMedia('(prefers-reduced-motion: reduce)');

const picture = new Picture();
const feed = new Feed(
  {
    here: (here) => actions.allow(here),
    whole: (told, ahead) => hear(told, () => picture.replace(told, ahead)),
    more: (told) => hear(told, () => picture.add(told)),
  },
  (id) => (id === picture.view?.master ? 0 : picture.member(id)?.state === 'normal' ? 1 : 2),
);
const actions = new Actions(picture, feed);
const timeline = new Timeline(find('time'), find('scene'), picture);

function hear(told, take) {
  const before = picture.view;
  take();
  members();
  tellNow(picture, feed, actions);
  countDown(feed.now());
  tellTables(picture);
  measures();
  const said = news(before, picture);
  if (said) say(find('news'), said);
}

function members() {
  const { view } = picture;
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
  name.title = line.vms.length ? `${line.name}: ${line.vms.join(', ')}` : line.name;
  const role = line.role === 'member' ? '' : `, ${line.role}`;
  const item = make('li', '', name, make('span', 'state', line.isMaster ? 'master' : state(line.state) + role));
  item.dataset.row = line.node_id;
  return item;
}

function measures() {
  const rate = picture.rate();
  say(find('rate').querySelector('b'), rate === null ? '–' : count(rate));
  const latency = picture.latency();
  const text = latency
    ? [make('b', '', length(latency.mean)), make('span', '', `up to ${length(latency.slowest)}`)]
    : [make('span', '', 'nobody waits')];
  text.push(make('span', 'name', `at ${picture.view.name}`));
  show(find('latency').querySelector('p'), text.map((each) => each.textContent), () => text);
}

/** Who is heard, and whether that is old. */
function source() {
  const { view } = picture;
  document.body.classList.toggle('is-old', feed.isOld);
  const old = find('old');
  old.hidden = !feed.isOld || document.hidden;
  if (!old.hidden) {
    const who = view ? `${view.name} does not answer. What you see is ${length(feed.silence)} old.` : 'No node answers.';
    say(old, `${who} Looking for another node…`);
  }
  if (!view) return;
  say(find('seen-by'), `live from ${view.name}`);
  const back = find('back');
  back.hidden = feed.isHome;
  if (!feed.isHome) say(back, `back to ${picture.name(feed.home)}`);
}

/** Draw, and again when the axis has moved on by a pixel. */
function run() {
  if (picture.view) {
    const now = feed.now();
    timeline.draw(now);
    countDown(now);
  }
  setTimeout(() => requestAnimationFrame(run), isStill.matches ? 1000 : timeline.pixelMs);
}

find('back').addEventListener('click', () => feed.goHome());
setInterval(source, 200);
feed.start();
run();
