// Says what is so, in sentences: who is master, who is away and until when.

import { find, make, say, show } from './elements.js';
import { clock, kind, length, state } from './words.js';

const TIMED = new Map(); // elements that show how long it is until a moment of the node's clock

export function tellNow(picture, feed, actions) {
  const { view } = picture;
  const others = view.members.filter((member) => member.state !== 'normal');
  const facts = [view.master, view.hindrance, view.members.map((each) => [each.node_id, each.name, each.state])];
  show(find('headline'), facts, () => headline(picture, others));
  const lines = others.map((member) => ({
    ...member,
    ...dueTimes(picture, member.node_id),
    change: feed.isHome ? view.changes.find((change) => change.member === member.node_id)?.change_id : undefined,
  }));
  const troubles = troublesOf(view);
  show(find('lines'), [lines.map(essence), troubles, actions.mayOperate], () => {
    TIMED.clear();
    return [...lines.map((line) => sentence(line, actions)), ...troubles.map((text) => make('li', 'lost', text))];
  });
  say(find('cluster'), view.cluster);
  document.title = `${title(picture)} · ${view.cluster}`;
}

/** What the node that is heard has to say of itself. */
function troublesOf({ name, disk, adapters }) {
  const deaf = adapters.filter((adapter) => adapter.state === 'lost');
  return [
    ...(disk?.standing_ms ? [`The disk of ${name} stands still.`] : []),
    ...(disk?.shortage ? [`The disk of ${name} is running full: ${disk.shortage}.`] : []),
    ...deaf.map((each) => `${name} hears nothing from ${each.adapter}: ${each.problem}.`),
  ];
}

/** How long it still takes, anew. */
export function count(now) {
  for (const [element, moment] of TIMED) {
    const left = moment - now;
    say(element, left > 0 ? `${seconds(left)} left` : `${seconds(-left)} late`);
    element.parentElement.classList.toggle('late', left < -500);
  }
}

const seconds = (ms) => (ms < 120_000 ? `${Math.ceil(ms / 1000)} s` : length(ms));

const essence = ({ node_id, name, state, kind, due, missed, change }) => [node_id, name, state, kind, near(due), near(missed), change];
const near = (moment) => moment && Math.round(moment / 500);

/** When an absence should be over; and when one should have been that had a member taken for failed. */
function dueTimes(picture, id) {
  const periods = [...picture.periods.values()].filter((period) => period.member === id);
  const open = periods.find((period) => period.until_ms === null);
  const before = periods.find((period) => period.until_ms === open?.since_ms && period.state === 'inactive');
  return { due: open?.due_ms ?? null, missed: (open?.state === 'failed' && before?.due_ms) || null };
}

function title(picture) {
  const { master, members } = picture.view;
  const missing = members.filter((member) => member.state !== 'normal').length;
  const led = master === null ? 'No master' : `${picture.name(master)} is master`;
  return missing ? `${led}, ${missing} not there` : led;
}

function headline(picture, others) {
  const { master, hindrance, members, needed, voters } = picture.view;
  if (master === null) {
    const why = hindrance || `a master needs ${needed} of ${voters} voters`;
    return ['Nobody is master. ', make('span', 'calm', `Nothing can be decided: ${why}.`)];
  }
  const rest = others.length ? `${members.length - others.length} of ${members.length} nodes are there.` : everybody(members.length);
  return [`${picture.name(master)} is master. `, make('span', 'calm', rest)];
}

const everybody = (nodes) => (nodes === 1 ? 'It is alone.' : `All ${nodes} nodes are there.`);

function sentence(member, actions) {
  const item = make('li', { inactive: '', catching_up: '', stopped: 'stopped' }[member.state] ?? 'lost');
  item.append(make('b', '', member.name), ` ${said(member)}`);
  const time = (moment) => make('span', 'time', clock(new Date(Date.now() + moment - actions.now())));
  if (member.missed !== null) item.append(' since ', time(member.missed));
  if (member.due !== null) {
    const left = make('span', 'left');
    item.append(' until ', time(member.due), ' — ', left);
    TIMED.set(left, member.due);
  }
  if (member.change !== undefined && actions.mayOperate) {
    const button = make('button', 'quiet', 'It is back');
    button.setAttribute('aria-label', `${member.name} is back`);
    button.addEventListener('click', () => actions.end(member.change, button));
    item.append(' ', button);
  }
  return item;
}

function said(member) {
  if (member.state === 'inactive') return member.kind ? `is away (${kind(member.kind)})` : 'is away';
  if (member.state === 'catching_up') return 'is back, and gets what it missed';
  if (member.state === 'stopped') return 'was stopped';
  if (member.missed) return 'has failed: it is overdue';
  if (member.state === 'failed') return 'has failed: it is gone, and had not announced that';
  if (member.state === 'unlinked') return 'cannot be reached from here';
  return member.state === 'joining' ? 'has not joined yet' : state(member.state);
}

/** What has changed, for those who hear the page. */
export function news(before, picture) {
  const { view } = picture;
  if (!before) return '';
  const was = new Map(before.members.map((member) => [member.node_id, member.state]));
  const told = view.members
    .filter((member) => was.get(member.node_id) !== member.state)
    .map((member) => `${member.name} ${member.state === 'normal' ? 'is there' : said({ ...member, ...dueTimes(picture, member.node_id) })}.`);
  if (before.master !== view.master) {
    told.push(view.master === null ? 'Nobody is master.' : `${picture.name(view.master)} is master.`);
  }
  return told.join(' ');
}
